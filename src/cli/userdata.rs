//! Checks user data before it is sent, because the node finds some errors only at the close, which cannot fail.

use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_text::attrs::shown;
use blixard_userdata::Userdata;
use std::fmt::Display;

/// `source` names the input in messages.
pub(super) fn check(source: impl Display, input: &[u8]) -> Result<Userdata, Failure> {
    let userdata = blixard_userdata::parse(input).map_err(|error| Failure::Vm(format!("{source}: {error}")))?;
    for key in &userdata.advice.repeated_keys {
        warn(format!("{source}: '{}' is given twice, and cloud-init reads only the last", shown(key)));
    }
    Ok(userdata)
}
