//! The attributes after which the reply of `set` repeats the VM's risks: whoever gives one expects it to work.

use blixard_api::call::WARNED_ATTRIBUTES;
use blixard_engine_state::State;
use blixard_engine_state::network::EgressRule;
use blixard_text::Attr;
use blixard_text::attrs::{AttrLine, without_list_operator};

pub(super) fn are_due(_state: &State, lines: &[AttrLine]) -> bool {
    let sets = lines.iter().filter(|line| line.attrs.first().is_some_and(|verb| verb.key == "set"));
    sets.flat_map(|line| &line.attrs).any(may_have_no_effect)
}

fn may_have_no_effect(attr: &Attr) -> bool {
    let (key, value) = (without_list_operator(&attr.key), attr.value.as_deref().unwrap_or_default());
    if value.is_empty() {
        return false;
    }
    if key == "egress" {
        return matches!(value.parse::<EgressRule>(), Ok(EgressRule::Vm(_)));
    }
    WARNED_ATTRIBUTES.contains(&key)
}
