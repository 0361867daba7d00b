//! The files of `backups/NAME` that the node with the plan's directory answers, such as `save` and `restore`.

use super::background::{BackgroundRequests, too_many};
use super::render;
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use crate::forward;
use crate::vms::attrs::parse_name;
use blixard_engine::local::backup_job::{Action, PlanRequest};
use blixard_engine_state::{AccessTarget, Permission, PlanId, State, Vm, VmId};
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::{Attr, Code, Message, Refusal, attrs, message, yes_no};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::{Mutex, oneshot};

pub(crate) const RESTORE_USAGE: &str = "\
# Open this for reading and writing, and write one line. A read then waits for the restore, and a close cancels it.
# The reply ends with the VM's number or the volume's name, or is 'error' and the reason.
# backup=NAME   a line of 'list', or a VM's name or volume_NAME for its newest data; required
# name=NAME     restores a copy under this name
# replace=yes   replaces the disks of the existing, stopped VM
# trial=yes     restores a copy that reaches nothing, and is deleted with its volumes after a day
# spec='...'    attributes that replace the saved ones; ATTR= leaves one out
# background=yes  the write starts it, and a close cancels nothing; the reply is its number in 'requests'
# restart=VM    with replace=yes and background=yes: stops this running or sleeping VM, and starts it after a success
";

pub(crate) const SAVE_USAGE: &str = "\
# Open this for reading and writing, and write one line. A read then waits for the backup, and a close cancels it.
# The reply ends with the backup's name, or is 'error' and the reason.
# vm=VM   the name or number of a VM that you own and the plan covers; required
# background=yes  the write starts it, and a close cancels nothing; the reply is its number in 'requests'
";

const BACKUP_NAME_MAX: usize = 256;
const SAVE_FILE: &str = "save";
const REQUESTS_FILE: &str = "requests";

/// A line of `save` or `restore`.
struct Request {
    action: Action,
    is_background: bool,
    restart: Option<VmId>,
}

struct RequestHandle {
    file: &'static str,
    open: OpenContext,
    can_read: bool,
    exchange: Arc<Mutex<Exchange>>,
}

#[derive(Default)]
struct Exchange {
    /// The next read sends it.
    action: Option<Action>,
    /// It outlasts a read that a signal interrupts.
    pending: Option<oneshot::Receiver<Result<String, String>>>,
    is_listing: bool,
    unread: Bytes,
}

pub(super) fn open_list(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    open(request, mode, "list", Exchange { action: Some(Action::List), is_listing: true, ..Exchange::default() })
}

pub(super) fn open_originals(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    open(
        request,
        mode,
        "originals",
        Exchange { action: Some(Action::Originals), is_listing: true, ..Exchange::default() },
    )
}

pub(super) fn open_save(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    open(request, mode, SAVE_FILE, Exchange { unread: SAVE_USAGE.into(), ..Exchange::default() })
}

pub(super) fn open_restore(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    open(request, mode, "restore", Exchange { unread: RESTORE_USAGE.into(), ..Exchange::default() })
}

pub(super) fn open_requests(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let text = match BackgroundRequests::of(request.server) {
        Some(requests) => requests.render(request.state, render::plan(request)?, &request.caller.user),
        None => String::new(),
    };
    open(request, mode, REQUESTS_FILE, Exchange { unread: text.into(), ..Exchange::default() })
}

fn open(
    request: &RequestContext<'_>,
    mode: OpenMode,
    file: &'static str,
    exchange: Exchange,
) -> Result<Arc<dyn Handle>, Refusal> {
    if let Some(forwarded) = open_at_directory(request, mode, file)? {
        return Ok(forwarded);
    }
    Ok(Arc::new(RequestHandle {
        file,
        open: OpenContext::of(request),
        can_read: mode.read,
        exchange: Arc::new(Mutex::new(exchange)),
    }))
}

/// None if the plan's directory is on this node.
pub(super) fn open_at_directory(
    request: &RequestContext<'_>,
    mode: OpenMode,
    file: &str,
) -> Result<Option<Arc<dyn Handle>>, Refusal> {
    let plan = render::plan(request)?;
    let unreachable =
        || format!("the backups are on node '{}', which is down or gone; see the plan's status", plan.spec.node);
    let node = request.state.nodes.named(&plan.spec.node).ok_or_else(|| Refusal::new(Code::HostDown, unreachable()))?;
    if node.id == request.server.node() {
        return Ok(None);
    }
    forward::open_at(request, node, format!("backups/{}/{file}", plan.name), mode, None, unreachable).map(Some)
}

fn controlled_vm<'s>(state: &'s State, user: &str, name: &str, purpose: &str) -> Result<&'s Vm, Refusal> {
    let Some(vm) = name.parse().map_or_else(|_| state.vms.named(name), |id| state.vms.get(VmId(id))) else {
        return Err(Refusal::not_found(message!(
            format!("vm '{}' was not found: see ", attrs::shown(name)),
            Message::read("vms/list")
        )));
    };
    if !state.may(user, AccessTarget::Vm(vm.id), Permission::Control) {
        return Err(Refusal::denied(format!("no permission to {purpose} vm {name}: it belongs to '{}'", vm.owner)));
    }
    Ok(vm)
}

fn parse_save(open: &OpenContext, words: &[Attr]) -> Result<Request, Refusal> {
    let attributes = Attributes::new(words, &["vm", "background"], "a backup")?;
    let name = attributes.text("vm").ok_or_else(|| Refusal::invalid("invalid backup: vm= is missing"))?;
    let state = open.server.state();
    let plan = render::plan(&open.request(&state))?;
    let vm = controlled_vm(&state, &open.caller.user, name, "back up")?;
    // The plan's admin has decided whose data may take space in the directory.
    if !plan.selects(&state, vm) {
        return Err(Refusal::invalid(format!(
            "invalid vm={name}: plan '{}' does not cover it; see tag and vms in the plan's status",
            plan.name
        )));
    }
    Ok(Request {
        action: Action::Save {
            vm: vm.id,
            last_run_ms: plan.last_upkeep_ms.or(plan.backup.last_success_ms).unwrap_or_default(),
        },
        is_background: attributes.parsed("background", yes_no::parse)?.unwrap_or_default(),
        restart: None,
    })
}

fn parse_restore(open: &OpenContext, words: &[Attr]) -> Result<Request, Refusal> {
    let attributes =
        Attributes::new(words, &["backup", "name", "replace", "trial", "spec", "background", "restart"], "a restore")?;
    let spec = attrs::parse_words(attributes.text("spec").unwrap_or_default())?;
    let replace = attributes.parsed("replace", yes_no::parse)?.unwrap_or_default();
    let is_background = attributes.parsed("background", yes_no::parse)?.unwrap_or_default();
    let is_trial = attributes.parsed("trial", yes_no::parse)?.unwrap_or_default();
    if is_trial && replace {
        return Err(Refusal::invalid("invalid restore: trial=yes makes a new VM; leave out replace=yes"));
    }
    let restart = match attributes.text("restart") {
        None => None,
        Some(name) if replace && is_background => {
            let state = open.server.state();
            let vm = controlled_vm(&state, &open.caller.user, name, "restore")?;
            if vm.spec.is_protected() {
                return Err(Refusal::denied(format!("vm {name} is protected: set protect=no before a restore")));
            }
            Some(vm.id)
        }
        Some(_) => return Err(Refusal::invalid("invalid restart=: it needs replace=yes and background=yes")),
    };
    let backup = attributes.text("backup").ok_or_else(|| Refusal::invalid("invalid restore: backup= is missing"))?;
    if backup.len() > BACKUP_NAME_MAX {
        return Err(Refusal::invalid(format!("invalid backup=: use at most {BACKUP_NAME_MAX} bytes")));
    }
    let action = Action::Restore {
        attributes: spec.into_iter().map(|attr| format!("{}={}", attr.key, attr.value.unwrap_or_default())).collect(),
        backup: backup.to_owned(),
        name: attributes.parsed("name", parse_name)?,
        replace,
        is_trial,
    };
    Ok(Request { action, is_background, restart })
}

fn parse_cancel(words: &[Attr]) -> Result<u64, Refusal> {
    let number = Attributes::new(words, &["cancel"], "a request")?.text("cancel").and_then(|text| text.parse().ok());
    number.ok_or_else(|| Refusal::invalid("invalid write: use cancel=NUMBER, with the number of a request"))
}

fn parse_words(line: &[u8]) -> Result<Vec<Attr>, Refusal> {
    attrs::parse_line(blixard_text::decode(line)?.trim())
}

impl RequestHandle {
    fn parse_request(&self, words: &[Attr]) -> Result<Request, Refusal> {
        let (request, command) = match self.file {
            SAVE_FILE => (parse_save(&self.open, words)?, "backup create"),
            _ => (parse_restore(&self.open, words)?, "backup restore"),
        };
        if !self.can_read && !request.is_background {
            return Err(Refusal::invalid(format!(
                "invalid write: open it for reading too, add background=yes, or use 'blixard {command} --plan'"
            )));
        }
        Ok(request)
    }

    fn accept(&self, data: &[u8]) -> Result<(), Refusal> {
        let words = parse_words(data)?;
        let state = self.open.server.state();
        let plan = render::plan(&self.open.request(&state))?;
        let user = &self.open.caller.user;
        if self.file == REQUESTS_FILE {
            let id = parse_cancel(&words)?;
            return self.background()?.cancel(&state, plan, user, id);
        }
        let request = self.parse_request(&words)?;
        let idle = self.exchange.try_lock().ok().filter(|exchange| exchange.pending.is_none());
        let mut exchange = idle.ok_or_else(|| Refusal::busy("busy: a request is under way; read its reply"))?;
        if request.is_background {
            let id = self.background()?.start(&state, plan, user, request.action, request.restart)?;
            *exchange = Exchange { unread: format!("{id}\n").into(), ..Exchange::default() };
        } else {
            exchange.action = Some(request.action);
        }
        Ok(())
    }

    fn background(&self) -> Result<Arc<BackgroundRequests>, Refusal> {
        BackgroundRequests::of(&self.open.server)
            .ok_or_else(|| Refusal::again("this node is still starting; try again"))
    }
}

impl Exchange {
    async fn read(&mut self, open: &OpenContext, count: usize) -> Result<Bytes, Refusal> {
        if let Some(requests) = open.server.plan_requests().filter(|_| self.action.is_some()) {
            let slot = requests.try_reserve().map_err(|_| too_many())?;
            let (reply, pending) = oneshot::channel();
            if let Some(action) = self.action.take() {
                slot.send(PlanRequest { plan: PlanId(open.object), user: open.caller.user.clone(), action, reply });
            }
            self.pending = Some(pending);
        }
        if let Some(pending) = &mut self.pending {
            let reply = pending.await;
            self.pending = None;
            self.unread = match reply.map_err(|_| too_many())? {
                Ok(text) => text.into(),
                Err(reason) if self.is_listing => return Err(Refusal::fault(reason)),
                // Only an errno would reach a client on another node.
                Err(reason) => format!("error {reason}\n").into(),
            };
        }
        Ok(self.unread.split_to(count.min(self.unread.len())))
    }
}

impl Handle for RequestHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let open = self.open.clone();
        let exchange = self.exchange.clone();
        Completion::Later(Box::pin(async move {
            let read = exchange.lock().await.read(&open, count).await;
            open.record_error(read)
        }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let written = self.accept(&data).map(|()| data.len());
        Completion::Now(self.open.record_error(written))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        Completion::Now(parse_words(&line.text).and_then(|words| match self.file {
            REQUESTS_FILE => parse_cancel(&words).map(drop),
            _ => self.parse_request(&words).map(drop),
        }))
    }
}
