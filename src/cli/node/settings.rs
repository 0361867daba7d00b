//! A node's configuration, as the flags of each command override it.

use blixard_cli::node_args::{InitArgs, NodeFlags};
use blixard_config::{Config, ConfigFlags};
use std::path::PathBuf;

pub(super) fn load_config(flags: NodeFlags) -> Result<Config, String> {
    let NodeFlags { config, name, data, mount, listen, insecure_listen, http, hypervisor, images, trace, json } = flags;
    load(&ConfigFlags { config, name, data, mount, listen, insecure_listen, http, hypervisor, images, trace, json })
}

pub(super) fn load(flags: &ConfigFlags) -> Result<Config, String> {
    Config::load(flags, std::env::vars_os()).map_err(|errors| errors.to_string())
}

/// `data` is the value of `--data`.
pub(super) fn data_dir(data: Option<String>) -> Result<PathBuf, String> {
    Ok(load_without_listeners(ConfigFlags { data, ..ConfigFlags::default() })?.data_dir)
}

pub(super) fn data_dir_and_name(first: &InitArgs) -> Result<(PathBuf, String), String> {
    let InitArgs { config, data, node: name, .. } = first.clone();
    let config = load_without_listeners(ConfigFlags { config, data, name, ..ConfigFlags::default() })?;
    Ok((config.data_dir, config.name))
}

fn load_without_listeners(flags: ConfigFlags) -> Result<Config, String> {
    // A placeholder: the listen addresses do not matter here.
    load(&ConfigFlags { listen: vec!["unix!/run/blixard/sock".to_owned()], ..flags })
}
