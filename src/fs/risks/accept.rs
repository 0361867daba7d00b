//! The verbs of `/risks`, with which a user accepts a risk.

use crate::core::table::RequestContext;
use crate::core::verbs::{Attributes, Verb, VerbAction};
use blixard_engine_state::{Command, Subject};
use blixard_risks::{Object, RISKS, Risk};
use blixard_text::attrs::shown;
use blixard_text::{Code, Refusal, unknown};

const ATTRIBUTES: &[&str] = &["name", "vm", "volume", "plan", "hook", "job", "hostdev"];
/// Risks that a safe default has replaced. A script that accepts one keeps working.
const RETIRED_RISKS: &[&str] = &["disk-write-failed", "route-evaded", "volume-write-failed"];

pub(crate) static VERBS: &[Verb] = &[
    Verb {
        name: "accept",
        attributes: ATTRIBUTES,
        help: "no longer report the risk name= for one object, such as plan=nightly, or without one for any object",
        action: VerbAction::Command(|request, attributes| command(request, attributes, true)),
    },
    Verb {
        name: "unaccept",
        attributes: ATTRIBUTES,
        help: "undo the `accept` with the same attributes",
        action: VerbAction::Command(|request, attributes| command(request, attributes, false)),
    },
];

fn command(request: &RequestContext<'_>, attributes: &Attributes<'_>, is_accepted: bool) -> Result<Command, Refusal> {
    let Some(name) = attributes.text("name") else {
        return Err(Refusal::invalid("invalid line: name= is missing; give the risk's name, from the first column"));
    };
    if RETIRED_RISKS.contains(&name) {
        return Ok(Command::Risk { name: name.to_owned(), subject: None, is_accepted: false });
    }
    let Some(risk) = RISKS.iter().find(|risk| risk.name == name) else {
        return Err(unknown("risk", name, &Vec::from_iter(RISKS.iter().map(|risk| risk.name))));
    };
    let subject = subject(request, attributes, risk)?;
    Ok(Command::Risk { name: name.to_owned(), subject, is_accepted })
}

/// None if the line names no object.
fn subject(request: &RequestContext<'_>, attributes: &Attributes<'_>, risk: &Risk) -> Result<Option<Subject>, Refusal> {
    let kind = risk.kind();
    if let Some(other) = attributes.all().iter().find(|attr| attr.key != "name" && attr.key != kind) {
        let remedy = if kind == "cluster" { "leave it out".to_owned() } else { format!("give {kind}=") };
        let message = format!("invalid {}=: '{}' is a risk of a {kind}; {remedy}", other.key, risk.name);
        return Err(Refusal::invalid(message));
    }
    let Some(name) = attributes.text(kind) else { return Ok(None) };
    match Object::named(request.state, kind, name) {
        Some(object) if request.state.is_visible_to(&request.caller.user, object.access_target()) => {
            Ok(Some(object.subject()))
        }
        _ => Err(Refusal::new(Code::NotFound, format!("{kind} '{}' was not found", shown(name)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_risk_can_be_accepted_for_its_object() {
        for risk in RISKS.iter().filter(|risk| risk.kind() != "cluster") {
            assert!(ATTRIBUTES.contains(&risk.kind()), "{}", risk.name);
        }
    }
}
