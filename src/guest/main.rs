//! `blixard-guest`: see [`blixard_guest_agent`]. Linked statically, so that any Linux guest can run it.

use std::process::ExitCode;

fn main() -> ExitCode {
    blixard_guest_agent::run()
}
