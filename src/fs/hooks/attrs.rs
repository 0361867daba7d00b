//! Parses the attributes of `hooks/new` and of a hook's `set`.

use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use blixard_engine_services::hooks::check_hook_url;
use blixard_engine_state::hook::{HookChanges, HookSpec, TIMEOUT_MS_DEFAULT, pattern};
use blixard_engine_state::{Command, HookId, HookVerb, State};
use blixard_fs_tree::{OpenMode, gone};
use blixard_text::attrs::shown;
use blixard_text::{Attr, Refusal, duration, name, yes_no};

pub(super) const SETTABLE: &[&str] = &["url", "events", "secret", "allow-private", "timeout", "attempts", "format"];
/// `set` also takes the owner, whereas a new hook belongs to its creator.
pub(super) const OF_SET: &[&str] =
    &["url", "events", "secret", "allow-private", "timeout", "attempts", "format", "owner"];

pub(super) fn usage(_state: &State) -> String {
    let timeout = duration::print(TIMEOUT_MS_DEFAULT);
    let mut text = format!(
        "# Write attr=value here, one hook per line; then read the new id.\n\
         # url=URL                  the receiver: https://, http://, or for admins mailto:ADDRESS,...; required\n\
         # format=cloudevents|slack|discord|ntfy|text  the form of the requests; default: cloudevents\n\
         # events=PATTERN,...       OBJECT.EVENT, with * for either part; default *\n\
         # secret=NAME|none         your secret that signs the messages: whsec_BASE64, or the key itself; default \
         none\n\
         # allow-private=yes|no     allow a loopback, link-local or private address; admins only; default no\n\
         # timeout=DURATION         the time for one attempt, 100ms to 1m; default {timeout}\n\
         # attempts=N|unlimited     the attempts after which a message is dead, 1 to 1000; default unlimited\n\
         # name=NAME                letters a-z, digits, '.' and '-'\n\
         # id=KEY                   an idempotency key: a repeated write returns the same hook\n\
         # The objects and their events:\n"
    );
    for (object, events) in pattern::EVENT_TYPES {
        let events: Vec<&str> = events.split(' ').collect();
        for (index, line) in events.chunks(9).enumerate() {
            text.push_str(&format!("#   {:<8} {}\n", if index == 0 { *object } else { "" }, line.join(" ")));
        }
    }
    text
}

pub(crate) fn new(_request: &RequestContext<'_>, attrs: &[Attr], _mode: OpenMode) -> Result<Command, Refusal> {
    let attributes = Attributes::new(attrs, &[SETTABLE, &["name", "id"]].concat(), "a new hook")?;
    Ok(Command::HookNew {
        name: attributes.parsed("name", checked_name)?,
        changes: changes(&attributes, &HookSpec::default())?,
        key: attributes.text("id").map(str::to_owned),
    })
}

pub(super) fn set(request: &RequestContext<'_>, attributes: &Attributes<'_>) -> Result<HookVerb, Refusal> {
    if attributes.all().is_empty() {
        return Err(Refusal::invalid(format!("invalid set: it needs one of: {}", OF_SET.join(", "))));
    }
    let hook = request.state.hooks.get(HookId(request.object)).ok_or_else(gone)?;
    let changes = changes(attributes, &hook.spec)?;
    Ok(match attributes.text("owner") {
        Some(owner) if *owner != *hook.owner => HookVerb::SetOwner { owner: owner.to_owned(), changes },
        _ => HookVerb::Set(changes),
    })
}

fn changes(attributes: &Attributes<'_>, old: &HookSpec) -> Result<HookChanges, Refusal> {
    // The line parser allows this, because jobs take several.
    if attributes.all().iter().filter(|attr| attr.key == "secret").count() > 1 {
        return Err(Refusal::invalid("invalid secret=: a hook has only one"));
    }
    let secret = |text: &str| if text == "none" { Ok(String::new()) } else { name::of_secret(text) };
    let changes = HookChanges {
        url: attributes.text("url").map(str::to_owned),
        events: attributes.parsed("events", pattern::parse)?,
        secret: attributes.parsed("secret", secret)?,
        allow_private: attributes.parsed("allow-private", yes_no::parse)?,
        timeout_ms: attributes.parsed("timeout", duration::parse_strict)?,
        attempts: attributes.parsed("attempts", attempts)?,
        format: attributes.parsed("format", str::parse)?,
    };
    if let Some(url) = &changes.url {
        check_hook_url(url, changes.allow_private.unwrap_or(old.allow_private))?;
    }
    Ok(changes)
}

fn checked_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

fn attempts(text: &str) -> Result<u32, Refusal> {
    let invalid = || Refusal::invalid(format!("invalid number '{}': write 1 or more, or unlimited", shown(text)));
    if text == "unlimited" { Ok(0) } else { text.parse::<u32>().ok().filter(|count| *count > 0).ok_or_else(invalid) }
}
