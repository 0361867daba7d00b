//! The flag `--yes`. It is not global, because `ssh` and `exec` pass a `-y` on to another program.

use blixard_command::consent;
use clap::{Arg, ArgAction, ArgMatches};

const ID: &str = "yes";

/// For a command that has no question of its own.
pub(crate) fn flag() -> Arg {
    Arg::new(ID).short('y').long(ID).action(ArgAction::SetTrue).help("Do not ask before something is lost")
}

/// Records the flag of the innermost command.
pub(crate) fn record(mut matches: &ArgMatches) {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    if matches!(matches.try_get_one(ID), Ok(Some(true))) {
        consent::give();
    }
}
