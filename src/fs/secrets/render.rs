//! The texts of `/secrets`. None of them shows a value or its length.

use crate::core::json;
use crate::core::table::RequestContext;
use crate::core::views::{build, owned, strings};
use blixard_api::view;
use blixard_engine_state::secret::Secret;
use blixard_engine_state::{SecretId, State};
use blixard_fs_tree::gone;
use blixard_text::url_place::UrlPlace;
use blixard_text::{Refusal, columns::Table, comma_list, kv::KeyValues, time::rfc3339, yes_no};

fn key_id(secret: &Secret) -> Option<&str> {
    secret.value.as_ref().map(|value| value.data_key.key_id.as_str())
}

fn state_name(state: &State, secret: &Secret) -> &'static str {
    match key_id(secret) {
        None => "empty",
        Some(id) if state.secrets.is_key_lost(&state.nodes, id) => "locked",
        Some(_) => "ready",
    }
}

fn view(state: &State, secret: &Secret) -> view::Secret {
    let lost = key_id(secret).filter(|id| state.secrets.is_key_lost(&state.nodes, id));
    build!(view::Secret {
        id: secret.id.0,
        name: secret.name.clone(),
        owner: secret.owner.clone(),
        state: state_name(state, secret).into(),
        version: secret.version,
        hosts: strings(&secret.hosts),
        query: owned(secret.url_place.as_ref().and_then(UrlPlace::query)),
        path: owned(secret.url_place.as_ref().and_then(UrlPlace::path)),
        key: owned(key_id(secret)),
        writing: secret.staged.is_some(),
        error: lost.map(|id| format!("no node has the cluster key {id}")),
        changed: rfc3339(secret.changed.millis()),
    })
}

pub(super) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let view = view(request.state, request.state.secrets.get(SecretId(request.object)).ok_or_else(gone)?);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("name", view.name)
        .line("owner", view.owner)
        .line("state", view.state)
        .line("version", view.version)
        .optional_line("hosts", comma_list::print_any(&view.hosts))
        .optional_line("query", view.query)
        .optional_line("path", view.path)
        .optional_line("key", view.key)
        .optional_line("writing", view.writing.then_some("yes"))
        .optional_line("error", view.error)
        .line("changed", view.changed);
    Ok(text.print())
}

pub(super) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_escaped(&view(request.state, request.state.secrets.get(SecretId(request.object)).ok_or_else(gone)?)))
}

pub(super) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "owner", "state", "version", "changed"]);
    for secret in request.state.secrets.iter() {
        let view = view(request.state, secret);
        table.row([view.name, view.owner, view.state.to_string(), view.version.to_string(), view.changed]);
    }
    Ok(table.print())
}

pub(super) fn key_status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let (state, keys) = (request.state, &request.state.secrets.keys);
    let holders: Vec<&str> = keys
        .current()
        .into_iter()
        .flat_map(|id| state.secrets.key_holders(&state.nodes, id))
        .map(|node| node.name.as_str())
        .collect();
    let used_keys = || state.secrets.iter().filter_map(|secret| key_id(secret));
    let must_move = |id: &&str| Some(*id) != keys.current() && !state.secrets.is_key_lost(&state.nodes, id);
    let to_move = used_keys().filter(must_move).count();
    let state_keys = state.workspaces.versions().map(|(_, version)| version.data_key.key_id.as_str());
    let states_to_move = state_keys.filter(must_move).count();
    let rotation = match state.secrets.usable_key(&state.nodes) {
        _ if keys.wants_new() => "creating the key".to_owned(),
        Some(id) if !state.secrets.is_key_replicated(&state.nodes, id) => {
            "waiting for a second node to fetch the key".to_owned()
        }
        Some(_) if to_move > 0 => format!("moving {to_move} secrets to the key"),
        Some(_) if states_to_move > 0 => format!("moving {states_to_move} OpenTofu states to the key"),
        _ => "none".to_owned(),
    };
    let is_exported = keys.current().map(|id| keys.is_exported(id) && state.unexported_keys().is_empty());
    let text = KeyValues::new()
        .line("key", keys.current().unwrap_or("-"))
        .line("key-nodes", if holders.is_empty() { "-".to_owned() } else { holders.join(",") })
        .line("keys", keys.ids().count())
        .line("rotation", rotation)
        .line("secrets", state.secrets.iter().count())
        .line("locked", used_keys().filter(|id| state.secrets.is_key_lost(&state.nodes, id)).count())
        .optional_line("exported", is_exported.map(yes_no::print))
        .optional_line("warning", request.server.key_store().and_then(|store| store.fault()));
    Ok(text.print())
}
