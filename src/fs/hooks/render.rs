//! The texts of `/hooks`. A URL may hold a token and an error may name the receiver, so both are for the hook's owner
//! and admins, even if the cluster is not private.

use crate::core::json;
use crate::core::table::RequestContext;
use crate::core::views::{build, cell, owned};
use blixard_api::view;
use blixard_engine_services::hooks::message_id;
use blixard_engine_state::hook::{Content, Hook, HookChanges};
use blixard_engine_state::{AccessTarget, HookId, Permission, RaftId};
use blixard_fs_tree::gone;
use blixard_risks::{Object, warning_line};
use blixard_text::{Refusal, attrs::quote, columns::Table, kv::KeyValues, time::rfc3339};

const HIDDEN: &str = "hidden";

fn hook_of<'a>(request: &RequestContext<'a>) -> Result<&'a Hook, Refusal> {
    request.state.hooks.get(HookId(request.object)).map(|hook| &**hook).ok_or_else(gone)
}

/// The text, if the caller may control the hook.
fn private<'t>(request: &RequestContext<'_>, hook: &Hook, text: &'t str) -> Option<&'t str> {
    request.state.may(&request.caller.user, AccessTarget::Hook(hook.id), Permission::Control).then_some(text)
}

/// A spec file can name a secret that does not exist. That may be a value in place of a name.
fn secret<'h>(request: &RequestContext<'_>, hook: &'h Hook) -> Option<&'h str> {
    let name = hook.spec.secret.as_deref()?;
    if request.state.secrets.named(name).is_some() { Some(name) } else { private(request, hook, name).or(Some(HIDDEN)) }
}

fn error<'h>(request: &RequestContext<'_>, hook: &'h Hook) -> Option<&'h str> {
    hook.failure.as_ref().map(|failure| private(request, hook, &failure.error).unwrap_or(HIDDEN))
}

fn breaker(hook: &Hook) -> &'static str {
    if hook.failure.as_ref().is_some_and(|failure| failure.is_breaker_open) { "open" } else { "closed" }
}

/// The time of the oldest message in the backlog.
fn oldest(hook: &Hook) -> Option<String> {
    hook.spool.get(hook.spool.cursor() + 1).map(|message| rfc3339(message.at.millis()))
}

fn view(request: &RequestContext<'_>, hook: &Hook) -> view::Hook {
    build!(view::Hook {
        id: hook.id.0,
        name: owned(hook.name.as_deref()),
        owner: hook.owner.to_string(),
        state: hook.state_name().into(),
        url: owned(private(request, hook, &hook.spec.url)),
        events: hook.spec.events.to_vec(),
        format: hook.spec.sent_format().to_string(),
        secret: owned(secret(request, hook)),
        allow_private: hook.spec.allow_private,
        timeout_ms: hook.spec.timeout_ms,
        attempts: hook.spec.attempts,
        breaker: breaker(hook).to_owned(),
        backlog: hook.backlog() as u64,
        oldest: oldest(hook),
        delivered: hook.spool.delivered(),
        dead: hook.dead_count() as u64,
        dropped: hook.spool.dropped(),
        error: owned(error(request, hook)),
        changed: rfc3339(hook.changed.millis()),
        warning: warning_line(request.state, Object::Hook(hook)),
    })
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let leader = request.server.engine().health().leader;
    let sender = leader.and_then(|raft| request.state.nodes.by_raft_id(RaftId(raft)));
    let view = view(request, hook_of(request)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name.as_deref().unwrap_or("-"))
        .line("owner", view.owner)
        .line("state", view.state)
        .line("url", view.url.as_deref().unwrap_or(HIDDEN))
        .line("events", view.events.join(","))
        .line("format", view.format)
        .line("secret", view.secret.as_deref().unwrap_or("-"))
        .line("sender", sender.map_or("-", |node| node.name.as_str()))
        .line("breaker", view.breaker)
        .line("backlog", view.backlog)
        .optional_line("oldest", view.oldest)
        .line("delivered", view.delivered)
        .line("dead", view.dead)
        .line("dropped", view.dropped)
        .optional_line("error", view.error)
        .optional_line("warning", view.warning)
        .line("changed", view.changed);
    Ok(text.print())
}

pub(super) fn spec(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let hook = hook_of(request)?;
    let name = hook.name.as_ref().map(|name| format!("name={name} ")).unwrap_or_default();
    let url = quote(private(request, hook, &hook.spec.url).unwrap_or(HIDDEN));
    let others =
        HookChanges { url: None, secret: secret(request, hook).map(str::to_owned), ..HookChanges::from(&*hook.spec) };
    Ok(format!("{name}url={url}{others}\n"))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["id", "name", "owner", "state", "backlog", "dead", "events"]);
    for hook in request.state.hooks.iter() {
        let view = view(request, hook);
        table.row([
            view.id.to_string(),
            cell(view.name),
            view.owner,
            view.state.to_string(),
            view.backlog.to_string(),
            view.dead.to_string(),
            view.events.join(","),
        ]);
    }
    Ok(table.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print(&view(request, hook_of(request)?)))
}

pub(super) fn all_json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print(&Vec::from_iter(request.state.hooks.iter().map(|hook| view(request, hook)))))
}

/// `ID TIME TYPE SUBJECT ERROR`, oldest first.
pub(super) fn dead(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let hook = hook_of(request)?;
    let lines = hook.spool.dead().map(|dead| {
        let message = &dead.message;
        let subject = match &message.content {
            Content::Event { event, .. } => event.subject.to_string(),
            Content::Gap(_) | Content::Test => format!("hooks/{}", hook.id),
        };
        let (id, time) = (message_id(hook.id, message), rfc3339(message.at.millis()));
        let error = private(request, hook, &dead.error).unwrap_or(HIDDEN);
        format!("{id} {time} {} {subject} {error}\n", message.content.event_type())
    });
    Ok(lines.collect())
}
