//! The tree alone, over a log in memory and a host that is made up: what holds for every file, and what for each kind of it.

mod backup;
mod conformance;
mod directories;
mod exec;
mod harness;
mod jobs;
mod streams;
mod texts;
mod users;
mod writes;

#[test]
fn bad_input_gets_errno_and_message_and_changes_nothing() {
    crate::support::table::run(&mut harness::DirectClient::new());
}
