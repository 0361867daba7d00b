//! `/risks` and `/risks.json`: the risks of the objects that the reader may see. The rules are in `blixard_risks`.

mod accept;

pub(crate) use accept::VERBS;

use crate::core::json;
use crate::core::server::{Extension, Server};
use crate::core::table::RequestContext;
use crate::core::views::build;
use blixard_api::view;
use blixard_engine_state::State;
use blixard_risks::{Finding, Survey};
use blixard_text::Refusal;
use blixard_text::columns::Table;
use parking_lot::Mutex;

/// All readers share one survey, so that each change of a VM is evaluated once.
#[derive(Default)]
pub(crate) struct SharedSurvey(Mutex<Survey>);

impl Extension for SharedSurvey {}

/// Visits every risk of the cluster, also the accepted ones.
pub(crate) fn for_each(server: &Server, state: &State, visit: impl FnMut(&Finding)) -> Result<(), Refusal> {
    let shared = server.extension::<SharedSurvey>()?;
    let mut survey = shared.0.lock();
    survey.update(state);
    survey.findings().for_each(visit);
    Ok(())
}

fn for_each_visible(request: &RequestContext<'_>, mut visit: impl FnMut(&Finding)) -> Result<(), Refusal> {
    let (state, user) = (request.state, &request.caller.user);
    let is_confined = state.is_confined(user);
    for_each(request.server, state, |finding| {
        if !is_confined || state.is_visible_to(user, finding.access_target) {
            visit(finding);
        }
    })
}

/// The number of lines below the heading of the reader's `risks`. None if the reader may not read that file.
pub(crate) fn count(request: &RequestContext<'_>) -> Option<u64> {
    if request.reader().is_anonymous() {
        return None;
    }
    let mut count = 0;
    for_each_visible(request, |finding| count += u64::from(!finding.is_accepted)).ok()?;
    Some(count)
}

fn subject(finding: &Finding) -> String {
    match &finding.object {
        Some(name) => format!("{} {name}", finding.kind),
        None => finding.kind.to_owned(),
    }
}

pub(crate) fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "subject", "message"]);
    for_each_visible(request, |finding| {
        if !finding.is_accepted {
            table.row([finding.name.to_owned(), subject(finding), finding.warning.to_string()]);
        }
    })?;
    Ok(table.print())
}

pub(crate) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut elements = Vec::new();
    for_each_visible(request, |finding| elements.push(json::print(&view(finding)).trim_end().to_owned()))?;
    Ok(format!("[{}]\n", elements.join(",\n")))
}

fn view(finding: &Finding) -> view::Risk {
    build!(view::Risk {
        name: finding.name.to_owned(),
        kind: finding.kind.to_owned(),
        object: finding.object.clone(),
        subject: subject(finding),
        cause: finding.warning.cause.clone(),
        remedy: finding.warning.remedy.clone(),
        message: finding.warning.to_string(),
        accepted: finding.is_accepted,
    })
}
