//! The invariants of hooks.

use crate::State;
use crate::support::check::check_all;

pub(crate) fn check_hooks(state: &State) -> Result<(), String> {
    let hooks = &state.hooks;
    hooks.all.iter().try_for_each(|(id, hook)| {
        let has_own_name = |name: &str| hooks.named(name).is_some_and(|named| named.id == *id);
        let invariants = [
            (hook.id == *id && id.0 <= hooks.last_id, "ids are not reused"),
            (hook.name.as_deref().is_none_or(has_own_name), "names are unique"),
            (state.users.named(&hook.owner).is_some(), "the owner exists"),
            (hook.spool.is_well_formed(), "the spool is contiguous and bounded"),
        ];
        check_all(&invariants, || format!("hook {id}"))
    })
}
