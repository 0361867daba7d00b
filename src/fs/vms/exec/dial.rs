//! The line that `vms/ID/dial` accepts. A connection is an exec session that runs a service of the guest agent.

use super::request::{ExecRequest, InputMode, LINGER_DEFAULT, parse_input_mode, parse_line, parse_linger};
use crate::core::verbs::Attributes;
use blixard_engine_state::Vm;
use blixard_engine_state::archive::session::Session;
use blixard_guest::Feature;
use blixard_guest::session::{EXPORTFS_SERVICE, PACK_SERVICE, SHARE_SERVICE, SessionSpec, UNPACK_SERVICE, dial_argv};
use blixard_text::{Code, Refusal, attrs, yes_no};
use std::net::SocketAddr;
use std::num::NonZeroU16;

pub(crate) const USAGE: &str = "\
# Write one line, then read a session's number N from the same open file.
# Send through exec/N/in, and receive from exec/N/out. The end of either is a half-close.
# In pack=, unpack= and name=, %XX stands for a byte. Their warnings are in exec/N/err, and their status in exec/N/wait.
port=NUMBER       # a TCP port on the guest's loopback or on its own address; or:
dir=DIRECTORY     # a 9P2000.L server for this directory of the guest; or:
pack=PATH         # a file or a directory of the guest as a tar archive, with holes, hard links and extended attributes; or:
unpack=PATH       # the guest installs such an archive when your sending has ended; or:
share=2           # the guest mounts a directory that you serve, with version 2 of `blixard share`'s protocol
within=N          # with share=2: mount it in the namespace of your share N
recursive=yes     # with pack=: no refuses a directory
name=NAME         # with unpack=: the copy's name if PATH is a directory; by default, it is that directory itself
keep=all          # with unpack=: modes (and times, but no setuid bits), owners (too), or all
in=open           # open: sending ends when N/in is closed; held: when `eof` is written to N/ctl
linger=1m         # disconnect when none of the session's files has been open this long
";

pub(super) fn parse(vm: &Vm, data: &[u8]) -> Result<ExecRequest, Refusal> {
    let words = parse_line(data)?;
    attrs::check_no_duplicates(&words)?;
    if words.iter().any(|word| word.key == "pack") {
        return parse_pack(&Attributes::new(&words, &["pack", "recursive", "in", "linger"], "pack=")?);
    }
    if words.iter().any(|word| word.key == "unpack") {
        return parse_unpack(&Attributes::new(&words, &["unpack", "name", "keep", "in", "linger"], "unpack=")?);
    }
    let attributes = Attributes::new(&words, &["port", "dir", "share", "within", "in", "linger"], "dial")?;
    let parse_port =
        |text: &str| text.parse::<NonZeroU16>().map_err(|_| Refusal::invalid("invalid port: expected 1 to 65535"));
    let target = (attributes.parsed("port", parse_port)?, attributes.text("dir"), attributes.text("share"));
    let (kind, argv, needs) = match target {
        (Some(port), None, None) => {
            (Session::Dial { port: port.get() }, dial_argv(port.get(), vm.ip), Some(Feature::Connections))
        }
        (None, Some(dir), None) => (Session::Files, vec![EXPORTFS_SERVICE.to_owned(), dir.to_owned()], None),
        (None, None, Some("2")) => (Session::Share, vec![SHARE_SERVICE.to_owned()], Some(Feature::ShareLocks)),
        // The client of 0.7.0 asks for this after an old agent has refused share=2.
        (None, None, Some("1")) => {
            let message = "share=1 is no longer supported; if the guest's agent is too old for share=2, restart the VM";
            return Err(Refusal::new(Code::Unsupported, message));
        }
        _ => return Err(Refusal::invalid("invalid dial: give either port= or dir= or share=2, or pack= or unpack=")),
    };
    let parse_session = |text: &str| match text.parse::<u64>() {
        Ok(number) if needs == Some(Feature::ShareLocks) => Ok(number),
        _ => Err(Refusal::invalid("invalid within=: it takes the number of a session, and needs share=2")),
    };
    let share = attributes.parsed("within", parse_session)?;
    request(&attributes, kind, needs, SessionSpec { argv, share, ..SessionSpec::default() })
}

fn parse_pack(attributes: &Attributes<'_>) -> Result<ExecRequest, Refusal> {
    let mut argv = vec![PACK_SERVICE, attributes.text("pack").unwrap_or_default()];
    if attributes.parsed("recursive", yes_no::parse)? == Some(false) {
        argv.push("shallow");
    }
    copy_request(attributes, &argv)
}

fn parse_unpack(attributes: &Attributes<'_>) -> Result<ExecRequest, Refusal> {
    let name = attributes.text("name").unwrap_or(".");
    let bytes = blixard_api::dump::unescape(name);
    if bytes.is_empty() || bytes == b".." || bytes.contains(&b'/') {
        return Err(Refusal::invalid("invalid name=: give one name without a slash"));
    }
    let keep = attributes.text("keep").unwrap_or("all");
    if !["all", "owners", "modes"].contains(&keep) {
        return Err(Refusal::invalid("invalid keep=: expected all, owners or modes"));
    }
    copy_request(attributes, &[UNPACK_SERVICE, attributes.text("unpack").unwrap_or_default(), name, keep])
}

fn copy_request(attributes: &Attributes<'_>, argv: &[&str]) -> Result<ExecRequest, Refusal> {
    let spec = SessionSpec { argv: argv.iter().map(|word| (*word).to_owned()).collect(), ..SessionSpec::default() };
    request(attributes, Session::exec("cp"), Some(Feature::Archives), spec)
}

fn request(
    attributes: &Attributes<'_>,
    kind: Session,
    needs: Option<Feature>,
    spec: SessionSpec,
) -> Result<ExecRequest, Refusal> {
    Ok(ExecRequest {
        kind,
        needs,
        spec: SessionSpec { is_service: true, ..spec },
        input: attributes.text("in").map_or(Ok(InputMode::Open), parse_input_mode)?,
        linger: attributes.text("linger").map_or(Ok(LINGER_DEFAULT), parse_linger)?,
    })
}

/// The refusal for a service that did not start. `reason` is empty if another node knows it.
pub(super) fn unreachable(request: &ExecRequest, reason: &str) -> Refusal {
    let target = request.spec.argv.get(1).map_or("", String::as_str);
    let target = match target.parse::<SocketAddr>() {
        Ok(address) => format!("a server on port {}", address.port()),
        Err(_) => format!("the directory '{}'", attrs::shown(target)),
    };
    Refusal::not_found(format!("{target} was not found in the guest: {}", attrs::shown(reason)))
}
