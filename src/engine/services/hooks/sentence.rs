//! An event as one sentence for people, such as `lab: Backup plan nightly could not make a backup: the disk is full.`

use blixard_engine_state::hook::{Content, Hook, HookBlock};
use blixard_engine_state::{State, Subject};
use std::fmt;

/// The sentence must fit a line of mail, and Discord's 2,000 characters when each is escaped.
const DETAIL_BYTES_MAX: usize = 700;

pub(super) struct Sentence {
    /// It has only names and fixed words, so it is safe in a header.
    pub(super) headline: String,
    /// It may come from a user or a guest.
    detail: String,
    pub(super) is_alarm: bool,
}

impl Sentence {
    pub(super) fn of(state: &State, hook: &Hook, content: &Content) -> Sentence {
        let subject = match content {
            Content::Event { event, name, .. } => subject(&event.subject, name.as_deref()),
            Content::Gap(_) | Content::Test => subject(&Subject::Hook(hook.id), hook.name.as_deref()),
        };
        let cluster = state.cluster().unwrap_or_default();
        if let (Content::Test, Some(block)) = (content, state.hook_block(hook)) {
            return Sentence::of_blocked_test(format!("{cluster}: {subject}"), block);
        }
        let event = content.event_type().event;
        let mut detail = detail(event, &content.description_for(state, &hook.owner));
        detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
        let headline = format!("{cluster}: {subject} {}", predicate(event));
        let is_alarm = event.ends_with("failed")
            || matches!(event, "lost" | "dead" | "unhealthy" | "trouble" | "damaged" | "backup-overdue" | "timed-out")
            || event == "file-system-full";
        Sentence { headline, detail, is_alarm }
    }

    /// A test message passes where events do not, so it must not say that the hook works.
    fn of_blocked_test(hook: String, block: HookBlock) -> Sentence {
        let (predicate, cause) = match block {
            HookBlock::OwnerDisabled => ("delivers this test, but no events", "its owner is disabled"),
            HookBlock::OwnerConfined => ("delivers only the events of some VMs", "its owner is confined to them"),
        };
        let detail = format!("{cause}; an admin can give it to another user with 'set owner='");
        Sentence { headline: format!("{hook} {predicate}"), detail, is_alarm: true }
    }
}

impl fmt::Display for Sentence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = match self.detail.split(' ').next() {
            Some("") => "",
            Some("to" | "from" | "on" | "and") => " ",
            _ => ": ",
        };
        write!(f, "{}{separator}{}.", self.headline, self.detail.trim_end_matches('.'))
    }
}

fn subject(subject: &Subject, name: Option<&str>) -> String {
    let noun = match subject {
        Subject::Cluster => return "The cluster".to_owned(),
        Subject::Routes => return "The routing of jobs".to_owned(),
        Subject::Vm(_) => "VM",
        Subject::Node(..) => "Node",
        Subject::Image(_) => "Image",
        Subject::Pool(_) => "Pool",
        Subject::User(_) => "User",
        Subject::Job(_) => "Job",
        Subject::Queue(_) => "Queue",
        Subject::Adapter(_) => "Adapter",
        Subject::Secret(_) => "Secret",
        Subject::Hook(_) => "Hook",
        Subject::Workspace(_) => "Workspace",
        Subject::Volume(_) => "Volume",
        Subject::Storage(_) => "Storage",
        Subject::Plan(_) => "Backup plan",
        Subject::Hostdev(_) => "Hostdev",
    };
    let path = subject.to_string();
    format!("{noun} {}", name.or(path.rsplit('/').next()).unwrap_or_default())
}

fn predicate(event: &str) -> String {
    let words = event.replace('-', " ");
    let phrase = match event {
        "created" | "cancelled" | "cloned" | "reverted" | "attached" | "detached" | "written" | "rolled-back" => {
            return format!("was {words}");
        }
        "failed" | "succeeded" | "stopped" | "resumed" | "migrated" | "timed-out" => return format!("has {words}"),
        "asleep" | "up" | "down" | "lost" | "back" | "ready" | "healthy" | "starting-again" | "unhealthy"
        | "degraded" | "paused" | "cordoned" | "drained" | "locked" | "unlocked" | "damaged" | "waiting"
        | "starting" | "running" | "pausing" | "resuming" | "stopping" | "moving" | "migrating" | "draining"
        | "leaving" => {
            return format!("is {words}");
        }
        "set" => "was changed",
        "deleting" => "is being deleted",
        "removed" => "was deleted",
        "dead" => "has failed for the last time",
        "trouble" => "has a problem",
        "trouble-over" => "has recovered",
        "file-system-full" => "is running out of space",
        "file-system-freed" => "has free space again",
        "guest-ready" => "has booted",
        "guest-reset" => "is rebooting",
        "unassigned" => "has left its node",
        "undrained" => "accepts VMs again",
        "run-started" => "has started a run",
        "backup-done" => "has made a backup",
        "backup-failed" => "could not make a backup",
        "backup-overdue" => "is late with its backup",
        "verify-done" => "has verified its backups",
        "verify-failed" => "could not verify its backups",
        "restoring" => "is being restored",
        "restore-done" => "was restored",
        "restore-failed" => "could not be restored",
        "recovering" => "is being recovered",
        "recovered" => "was recovered",
        "recover-failed" => "could not be recovered",
        "undo-recovery-done" => "has returned to its kept disks",
        "undo-recovery-failed" => "could not return to its kept disks",
        "updating" => "is being updated",
        "update-done" => "was updated",
        "update-failed" => "could not be updated",
        "migration-failed" => "could not migrate",
        "snapshot-taken" => "has a new snapshot",
        "gap" => "has lost messages",
        "test" => "works",
        _ => return format!("reports \"{words}\""),
    };
    phrase.to_owned()
}

/// What the description says beyond the event's name.
fn detail(event: &str, description: &str) -> String {
    if matches!(event, "starting" | "running" | "guest-ready" | "guest-reset" | "trouble-over" | "unassigned") {
        return String::new();
    }
    let rest = description.strip_prefix(event).or(description.strip_prefix(&event.replace('-', " ")));
    rest.unwrap_or(description).trim_start_matches([' ', ':']).to_owned()
}
