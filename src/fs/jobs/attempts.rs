//! `jobs/ID/attempts/N`: the output of each of a job's recent attempts.

use super::streams;
use crate::access::privacy::{Guests, Readers};
use crate::core::table::{FileContent, FileDef, MemberScope, Subdirectory};
use blixard_engine_adapters::OutputStream;
use blixard_engine_state::JobId;
use blixard_fs_tree::Behaviour;
use std::ops::Range;

pub(super) static DIRECTORY: Subdirectory = Subdirectory {
    number: 15,
    name: "attempts",
    guests: Guests::None,
    files: &[],
    member_label: "N",
    member_files: FILES,
    members: |scope| listed(scope).map(|attempt| (attempt, attempt.to_string())).collect(),
    find: |scope, name| listed(scope).find(|attempt| attempt.to_string() == name),
    member_name: |scope, attempt| listed(scope).contains(&attempt).then(|| attempt.to_string()),
    delete: None,
};

static FILES: &[FileDef] = &[
    FileDef {
        number: 16,
        name: "out",
        content: FileContent::Stream(|request, mode| streams::output(request, mode, OutputStream::Out), None),
        behaviour: Behaviour::JOB_OUTPUT,
        readers: Readers::OWNER,
        help: "this attempt's stdout, from the start until the attempt ends",
    },
    FileDef {
        number: 17,
        name: "err",
        content: FileContent::Stream(|request, mode| streams::output(request, mode, OutputStream::Err), None),
        behaviour: Behaviour::JOB_OUTPUT,
        readers: Readers::OWNER,
        help: "like out, for stderr",
    },
];

fn listed(scope: &MemberScope<'_>) -> Range<u64> {
    match scope.state.jobs.summary(JobId(scope.object)) {
        Some(job) => job.earlier_attempts().start..job.attempt + 1,
        None => 0..0,
    }
}
