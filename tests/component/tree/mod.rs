//! Tests of the tree alone, on an in-memory log and a fake host: rules for every file, and for each kind of file.

mod backup;
mod conformance;
mod directories;
mod evicted;
mod exec;
mod guests;
mod harness;
mod health;
mod history;
mod hooks;
mod hostdevs;
mod http;
mod http_browser;
mod jobs;
mod lines;
mod lockout;
mod metrics;
mod offers;
mod pipelining;
mod privacy;
mod quotas;
mod recovery;
mod replies;
mod risks;
mod schema;
mod security_table;
mod select;
mod settings;
mod sign_on;
mod snapshots;
mod spellings;
mod streams;
mod summaries;
mod texts;
mod tofu;
mod tokens;
mod uncommitted;
mod unset;
mod uploads;
mod usage;
mod users;
mod variables;
mod volumes;
mod writes;

#[test]
fn bad_input_gets_errno_and_message_and_changes_nothing() {
    crate::support::table::run(&mut harness::DirectClient::new());
}
