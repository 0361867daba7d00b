//! A job's private network namespace, which has only a loopback device.

use nix::sched::{CloneFlags, setns, unshare};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Moves this process into a new network namespace.
pub(super) fn enter_new() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    start_loopback()
}

/// Moves it into the one that the daemon has prepared.
pub(super) fn enter((path, inode): &(PathBuf, u64)) -> io::Result<()> {
    let namespace = File::open(path)?;
    if namespace.metadata()?.ino() != *inode {
        return Err(io::Error::other("the daemon has closed it"));
    }
    Ok(setns(namespace, CloneFlags::CLONE_NEWNET)?)
}

/// True if this process's network namespace has never carried traffic. False if that cannot be determined.
pub(super) fn is_unused() -> bool {
    std::fs::read_to_string("/proc/self/net/dev").is_ok_and(|devices| has_zero_counters(&devices))
}

/// Parses /proc/net/dev: two header lines, then one line of counters per device.
fn has_zero_counters(devices: &str) -> bool {
    let mut counters = devices.lines().skip(2).map(|line| line.split_once(':').map_or("", |(_, counters)| counters));
    let all_zero =
        |counters: &str| !counters.trim().is_empty() && counters.split_whitespace().all(|counter| counter == "0");
    counters.next().is_some_and(all_zero) && counters.next().is_none()
}

/// `ip link set lo up` over rtnetlink(7): a header and an ifinfomsg, 32 bytes in all.
fn start_loopback() -> io::Result<()> {
    const NEW_LINK: u16 = 16;
    const REQUEST_AND_ACK: u16 = 1 | 4;
    const LOOPBACK: i32 = 1;
    const UP: u32 = 1;
    // The default protocol, 0, is NETLINK_ROUTE.
    let kernel = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    let mut message = Vec::with_capacity(32);
    message.extend_from_slice(&32_u32.to_ne_bytes());
    message.extend_from_slice(&NEW_LINK.to_ne_bytes());
    message.extend_from_slice(&REQUEST_AND_ACK.to_ne_bytes());
    // The sequence number and port ID, then the family, padding and device type. All may be zero.
    message.extend_from_slice(&[0; 12]);
    message.extend_from_slice(&LOOPBACK.to_ne_bytes());
    message.extend_from_slice(&UP.to_ne_bytes());
    message.extend_from_slice(&UP.to_ne_bytes());
    sendto(&kernel, &message, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    // After its header, the reply has 0 or a negative errno.
    let mut reply = [0_u8; 128];
    recv(&kernel, reply.as_mut_slice(), RecvFlags::empty())?;
    let code: [u8; 4] = reply.get(16..20).and_then(|code| code.try_into().ok()).unwrap_or([0xff; 4]);
    match i32::from_ne_bytes(code) {
        0 => Ok(()),
        code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_marks_a_namespace_as_used() {
        let header = "Inter-|   Receive       |  Transmit\n face |bytes    packets|bytes    packets\n";
        assert!(has_zero_counters(&format!("{header}    lo:       0       0    0    0\n")));
        for devices in ["", "    lo:      84       1       84    1\n", " lo: 0 0 0\n eth0: 0 0 0\n", "    lo: \n", "lo"]
        {
            assert!(!has_zero_counters(&format!("{header}{devices}")), "{devices}");
        }
        assert!(!has_zero_counters(""));
    }
}
