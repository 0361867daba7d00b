//! Checks of the host's networking that change nothing.

use super::tap::TUN;
use super::{Clash, blocking, bridges};
use crate::HostError;
use crate::command::{ProgramError, run, try_run};
use ipnetwork::IpNetwork;

/// Checks that the device for creating taps can be opened.
pub fn taps() -> Result<(), HostError> {
    std::fs::File::options().read(true).write(true).open(TUN).map(drop).map_err(|error| HostError::io(TUN, error))
}

/// Checks that `nft` and the kernel support the kinds of chain that the tables with this name need.
pub async fn nftables(table: &str) -> Result<(), ProgramError> {
    let probe = format!(
        "add table bridge {table}; add chain bridge {table} probe {{ type filter hook prerouting priority 0; }}; \
         add table inet {table}; add chain inet {table} probe {{ type nat hook prerouting priority 0; }}"
    );
    try_run("nft", &["--check", &probe]).await.map(drop)
}

/// Checks for what the diversion to the gateway and the ports of sleeping guests need in addition.
pub async fn diversion(table: &str) -> Result<(), HostError> {
    let probe = format!(
        "add table inet {table}; add chain inet {table} probe {{ type filter hook input priority 0; }}; \
         add rule inet {table} probe socket mark 1 ct mark set 1 log group 1"
    );
    run("nft", &["--check", &probe]).await.map(drop)
}

/// Finds an address of the host in a pool's network, or a route to it. Needs a multi-threaded runtime.
pub async fn find_clash(gateway: IpNetwork) -> Result<Option<Clash>, HostError> {
    blocking(move || bridges::find_clash(gateway)).await
}
