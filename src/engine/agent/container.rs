//! What the attributes of a job or a VM replace in a container image.

use blixard_engine_state::JobSpec;
use blixard_engine_state::job::spec::ProcessSpec;
use blixard_guest::container::ContainerConfig;

/// `cmd` comes before `argv`. An empty one stands for the image's command.
pub(crate) fn overrides(process: &ProcessSpec, cmd: Option<&str>, argv: &[String]) -> ContainerConfig {
    let mut given = ContainerConfig {
        entry_point: process.entry_point.to_vec(),
        dir: process.dir.clone(),
        user: process.user.clone(),
        ..ContainerConfig::default()
    };
    match cmd {
        Some("") => {}
        Some(line) => given.entry_point.extend(JobSpec::shell(line)),
        None => given.command = argv.to_vec(),
    }
    given
}
