//! `jobs/ID/attempts/N`: the output of each of a job's recent attempts.

use super::streams;
use crate::access::privacy::{Guests, Readers};
use crate::core::row;
use crate::core::table::FileContent::Stream;
use crate::core::table::{FileDef, MemberScope, Subdirectory};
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
    remote_members: |_| None,
    find: |scope, name| listed(scope).find(|attempt| attempt.to_string() == name),
    member_name: |scope, attempt| listed(scope).contains(&attempt).then(|| attempt.to_string()),
    delete: None,
};

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::file(16, "out", Stream(|request, mode| streams::output(request, mode, OutputStream::Out), None),
        Readers::OWNER, "this attempt's stdout, from the start until the attempt ends")
        .behaves_as(Behaviour::JOB_OUTPUT),
    row::file(17, "err", Stream(|request, mode| streams::output(request, mode, OutputStream::Err), None),
        Readers::OWNER, "like out, for stderr").behaves_as(Behaviour::JOB_OUTPUT),
];

fn listed(scope: &MemberScope<'_>) -> Range<u64> {
    match scope.state.jobs.summary(JobId(scope.object)) {
        Some(job) => job.earlier_attempts().start..job.attempt + 1,
        None => 0..0,
    }
}
