//! What an image says about itself beyond its disk. The cluster's state stores it, so each part has a limit.

use blixard_guest::container::ContainerConfig;
use blixard_text::attrs::quote;
use serde::Serialize;

use crate::manifest::{Digest, Process};

const TEXT_CHARS_MAX: usize = 512;
/// For the ports, for the volumes, and for the health check.
const LIST_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Serialize)]
pub struct Description {
    digest: String,
    command: String,
    user: String,
    ports: Vec<String>,
    volumes: Vec<String>,
    health_check: Vec<String>,
    dir: String,
}

impl Description {
    pub(crate) fn of(digest: &Digest, config: &ContainerConfig, process: &Process) -> Description {
        let command = Vec::from_iter(config.argv(&[]).iter().map(|word| quote(word).to_string())).join(" ");
        let volumes = process.volumes.iter().flatten().map(|(dir, _)| format!("/{}", dir.trim_matches('/')));
        Description {
            digest: digest.to_string(),
            command: command.chars().take(TEXT_CHARS_MAX).collect(),
            user: config.user.chars().take(TEXT_CHARS_MAX).collect(),
            ports: within_limit(process.exposed_ports.iter().flatten().map(|(port, _)| port.clone())),
            volumes: within_limit(volumes),
            health_check: health_check(process).unwrap_or_default(),
            dir: config.dir.chars().take(TEXT_CHARS_MAX).collect(),
        }
    }
}

fn within_limit(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut kept = Vec::new();
    let mut bytes = 0;
    for item in items.filter(|item| !item.contains(char::is_control)) {
        bytes += item.len() + 1;
        if bytes <= LIST_BYTES_MAX {
            kept.push(item);
        }
    }
    kept
}

fn health_check(process: &Process) -> Option<Vec<String>> {
    let (form, words) = process.healthcheck.as_ref()?.test.as_ref()?.split_first()?;
    let argv = match form.as_str() {
        "CMD" => words.to_vec(),
        "CMD-SHELL" => {
            let shell = process.shell.clone().unwrap_or_else(|| vec!["/bin/sh".to_owned(), "-c".to_owned()]);
            [shell.as_slice(), words].concat()
        }
        _ => return None,
    };
    (argv.join(" ").len() <= LIST_BYTES_MAX).then_some(argv)
}
