//! A stand-in for the last release: a node that supports and announces only its entry format.
//!
//! It takes the `blixard serve` arguments that the lab passes. With `--snapshots FORMAT` it only requests to join, as a
//! node whose oldest snapshot format is `FORMAT`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use blixard::cluster::bootstrap::{Joiner, join};
use blixard::config::{Config, ConfigFlags};
use blixard::engine::state::ENTRY_FORMAT;
use blixard::engine::state::rules::RULES_SERVED_MIN;
use blixard::serve::{StartOptions, serve};

fn main() {
    let mut arguments = std::env::args().skip(1);
    assert_eq!(arguments.next().as_deref(), Some("serve"), "only serve is supported");
    let (mut options, mut start) =
        (ConfigFlags::default(), StartOptions { entry_format: RULES_SERVED_MIN, ..StartOptions::default() });
    let mut snapshots: Option<u8> = None;
    while let Some(flag) = arguments.next() {
        let value = arguments.next();
        match flag.as_str() {
            "--config" => options.config = value.map(Into::into),
            "--name" => options.name = value,
            "--data" => options.data = value,
            "--mount" => options.mount = value,
            "--hypervisor" => options.hypervisor = value,
            "--images" => options.images = value,
            "--join" => start.join = value,
            "--advertise" => start.advertise = value,
            "--snapshots" => snapshots = value.map(|format| format.parse().expect("the format must be a number")),
            other => panic!("unknown flag {other}"),
        }
    }
    let config = Config::load(&options, std::env::vars_os()).expect("a valid configuration");
    let result = match snapshots {
        Some(state_format) => request_join(&config, &start, state_format),
        None => serve(&config, &start).map_err(|error| error.to_string()),
    };
    if let Err(error) = result {
        eprintln!("older: {error}");
        std::process::exit(1);
    }
}

/// Announces the newest entry format, so that only the snapshot format can cause a rejection.
fn request_join(config: &Config, start: &StartOptions, state_format: u8) -> Result<(), String> {
    let (token, advertise) = (start.join.as_deref().expect("--join"), start.advertise.as_deref());
    let joiner =
        Joiner { data_dir: &config.data_dir, name: &config.name, advertise, entry_format: ENTRY_FORMAT, state_format };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(join(token, joiner)).map(drop).map_err(|error| error.to_string())
}
