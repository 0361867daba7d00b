//! Networks: a bridge a pool, a tap a machine, by iproute2.
//!
//! Names are at most 15 letters (IFNAMSIZ): `bxTAG-pN` is the bridge of pool N, `bxTAG-N` the tap of VM N. The tag is made from the
//! data folder, so that two nodes on one host never touch each other's devices.

use super::{HostError, command::run};
use async_trait::async_trait;
use ipnetwork::IpNetwork;
use sha2::{Digest, Sha256};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;

/// The network that a tap is put into.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// The pool's number.
    pub pool: u64,
    /// The router's address with its prefix length: the bridge has it.
    pub gateway: Option<(IpAddr, u8)>,
}

/// Taps and what they hang on.
#[async_trait]
pub trait Net: Send + Sync + 'static {
    /// Makes the VM's tap on the network's bridge, owned by `uid`, and gives its name; None: there are no taps here.
    async fn make_tap(&self, vm: u64, network: &Network, uid: Option<u32>) -> Result<Option<String>, HostError>;
    /// Removes the VM's tap.
    async fn remove_tap(&self, vm: u64) -> Result<(), HostError>;
    /// The VMs for which there are taps.
    async fn taps(&self) -> Result<Vec<u64>, HostError>;
    /// Removes a pool's bridge.
    async fn remove_bridge(&self, pool: u64) -> Result<(), HostError>;
    /// Removes the bridges of pools that are no more, whose addresses others may have by now; and all of them if nothing hangs on any.
    async fn tidy_bridges(&self, pools: &[u64]) -> Result<(), HostError>;
    /// For `/nodes/NAME/status`.
    fn describe(&self) -> String;
}

/// A host where we may not make taps: QEMU's own user network.
#[derive(Debug, Clone, Copy)]
pub struct UserNet;

#[async_trait]
impl Net for UserNet {
    async fn make_tap(&self, _vm: u64, _network: &Network, _uid: Option<u32>) -> Result<Option<String>, HostError> {
        Ok(None)
    }
    async fn remove_tap(&self, _vm: u64) -> Result<(), HostError> {
        Ok(())
    }
    async fn taps(&self) -> Result<Vec<u64>, HostError> {
        Ok(Vec::new())
    }
    async fn remove_bridge(&self, _pool: u64) -> Result<(), HostError> {
        Ok(())
    }
    async fn tidy_bridges(&self, _pools: &[u64]) -> Result<(), HostError> {
        Ok(())
    }
    fn describe(&self) -> String {
        "user".to_owned()
    }
}

/// Bridges and taps of the kernel.
#[derive(Debug)]
pub struct Bridges {
    prefix: String,
    /// Two taps of one pool at once must not both make its bridge.
    making: tokio::sync::Semaphore,
}

const TUN: &str = "/dev/net/tun";
/// What to do where the host has the pool's network itself.
const ELSEWHERE: &str = "make another pool, with a network of its own, and give the VM an 'address' there";
/// What the names of all nodes' devices begin with.
const OURS: &str = "bx";
/// IFNAMSIZ less the NUL.
const NAME_BYTES_MAX: usize = 15;

impl Bridges {
    /// Checks that taps can be made here.
    ///
    /// # Errors
    /// No /dev/net/tun, no iproute2, or no right.
    pub async fn detect(tag: &str) -> Result<Bridges, HostError> {
        let mode = std::fs::metadata(TUN).map_err(|e| HostError::io(TUN, e))?.permissions();
        if mode.mode() & 0o006 != 0o006 {
            // As udev's own rule sets it on every Debian: what may be done with a tap depends on who owns the tap.
            std::fs::set_permissions(TUN, PermissionsExt::from_mode(0o666)).map_err(|e| HostError::io(TUN, e))?;
        }
        let bridges = Bridges { prefix: format!("{OURS}{tag}-"), making: tokio::sync::Semaphore::new(1) };
        bridges.links().await?;
        Ok(bridges)
    }

    /// Our devices: (name, does it hang on another); and whatever of somebody else's hangs on them.
    async fn links(&self) -> Result<Vec<(String, bool)>, HostError> {
        let said = run("ip", &["-json", "link", "show"]).await?;
        let links: Vec<serde_json::Value> =
            serde_json::from_slice(&said).map_err(|e| HostError::io("ip -json link show", e))?;
        let ours = |link: &serde_json::Value| {
            let name = link.get("ifname")?.as_str()?;
            let master = link.get("master").map(|master| master.as_str().unwrap_or_default());
            let is_ours = |name: &str| name.starts_with(&self.prefix);
            (is_ours(name) || master.is_some_and(is_ours)).then(|| (name.to_owned(), master.is_some()))
        };
        Ok(links.iter().filter_map(ours).collect())
    }

    fn bridge(&self, pool: u64) -> String {
        format!("{}p{pool}", self.prefix)
    }

    /// Removes a device; one that is not there is no error.
    async fn remove(&self, device: &str) -> Result<(), HostError> {
        match run("ip", &["link", "delete", device]).await {
            Err(error) if error.0.contains("Cannot find device") => Ok(()),
            other => other.map(drop),
        }
    }

    /// A bridge with an address of a network that the host is in would take that network's traffic, its router's above all.
    async fn check_network(&self, gateway: IpAddr, prefix: u8) -> Result<(), HostError> {
        let said = run("ip", &["-json", "address", "show"]).await?;
        let links: Vec<serde_json::Value> =
            serde_json::from_slice(&said).map_err(|e| HostError::io("ip -json address show", e))?;
        let wrong = |error: ipnetwork::IpNetworkError| HostError(error.to_string());
        let own = IpNetwork::new(gateway, prefix).map_err(wrong)?;
        for link in &links {
            let name = link.get("ifname").and_then(serde_json::Value::as_str).unwrap_or_default();
            let addresses = link.get("addr_info").and_then(serde_json::Value::as_array);
            let addresses = addresses.into_iter().flatten().filter_map(|address| {
                let local = address.get("local")?.as_str()?.parse().ok()?;
                IpNetwork::new(local, u8::try_from(address.get("prefixlen")?.as_u64()?).ok()?).ok()
            });
            // Those of other nodes on this host have the same pools.
            let mut others = addresses.filter(|_| !name.starts_with(OURS));
            if let Some(other) = others.find(|other| own.contains(other.ip()) || other.contains(gateway)) {
                return Err(HostError(format!(
                    "this host is in the pool's network already: '{name}' has {other}; {ELSEWHERE}"
                )));
            }
        }
        // `ip` looks up names after routes: another node's bridge that goes in between has none, and looks like a stranger's.
        match self.check_routes(own).await {
            Ok(()) => Ok(()),
            Err(_once) => self.check_routes(own).await,
        }
    }

    /// A network that is reached by a route would be cut off. What leads to a part of it may be for other nodes' guests, and to a larger one goes on
    /// beside it.
    async fn check_routes(&self, own: IpNetwork) -> Result<(), HostError> {
        let family = if own.is_ipv4() { "-4" } else { "-6" };
        let said = run("ip", &[family, "-json", "route", "show"]).await?;
        let routes: Vec<serde_json::Value> =
            serde_json::from_slice(&said).map_err(|e| HostError::io("ip -json route show", e))?;
        for route in &routes {
            let said = |key: &str| route.get(key).and_then(serde_json::Value::as_str).unwrap_or_default();
            // `default` is no network.
            let to = said("dst").parse::<IpNetwork>().ok();
            let is_same = to.is_some_and(|to| (to.network(), to.prefix()) == (own.network(), own.prefix()));
            if is_same && !said("dev").starts_with(OURS) {
                return Err(HostError(format!(
                    "this host reaches the pool's network elsewhere, by a route over '{}'; {ELSEWHERE}",
                    said("dev")
                )));
            }
        }
        Ok(())
    }

    async fn make_bridge(&self, network: &Network) -> Result<String, HostError> {
        let bridge = self.bridge(network.pool);
        let _alone = self.making.acquire().await.map_err(|_| HostError("the node is going down".to_owned()))?;
        if !self.links().await?.iter().any(|(name, _)| *name == bridge) {
            run("ip", &["link", "add", &bridge, "address", &address_of(&bridge), "type", "bridge"]).await?;
        }
        // A guest that says it is a router must not be the host's (CVE-2020-13401).
        set(&format!("ipv6/conf/{bridge}/accept_ra"), "0", "guests can make themselves this host's router")?;
        // A guest asks for all others of its pool on the bridge; where the host has a route to one that is elsewhere, it answers for that one.
        set(&format!("ipv4/conf/{bridge}/proxy_arp"), "1", "guests here reach none on other nodes")?;
        if let Some((gateway, prefix)) = network.gateway {
            self.check_network(gateway, prefix).await?;
            run("ip", &["address", "replace", &format!("{gateway}/{prefix}"), "dev", &bridge]).await?;
        }
        run("ip", &["link", "set", &bridge, "up"]).await?;
        Ok(bridge)
    }
}

/// An address of the bridge's own: without one it has that of a tap, and another one when that tap goes, which guests find out late.
fn address_of(bridge: &str) -> String {
    let hash = Sha256::digest(bridge);
    let [a, b, c, d, e] = *hash.first_chunk::<5>().unwrap_or(&[0; 5]);
    // Of the addresses that everybody may give, and of one machine.
    format!("06:{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}")
}

/// A setting of the kernel's network. `else_so`: what follows if it can't be set.
fn set(setting: &str, value: &str, else_so: &str) -> Result<(), HostError> {
    let path = format!("/proc/sys/net/{setting}");
    match std::fs::write(&path, value) {
        // A host without IPv6.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        // A container may see its settings, and not change them.
        Err(_) if std::fs::read_to_string(&path).is_ok_and(|set| set.trim() == value) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::ReadOnlyFilesystem => {
            tracing::warn!(path, "{else_so}: set it to {value}");
            Ok(())
        }
        written => written.map_err(|error| HostError::io(path, error)),
    }
}

#[async_trait]
impl Net for Bridges {
    async fn make_tap(&self, vm: u64, network: &Network, uid: Option<u32>) -> Result<Option<String>, HostError> {
        let tap = format!("{}{vm}", self.prefix);
        if tap.len() > NAME_BYTES_MAX {
            return Err(HostError(format!(
                "the tap's name {tap} is longer than the {NAME_BYTES_MAX} letters that the kernel takes"
            )));
        }
        let bridge = self.make_bridge(network).await?;
        // One that an earlier life left may have another owner.
        self.remove_tap(vm).await?;
        let owner = uid.unwrap_or_else(|| rustix::process::geteuid().as_raw()).to_string();
        run("ip", &["tuntap", "add", "dev", &tap, "mode", "tap", "user", &owner]).await?;
        run("ip", &["link", "set", &tap, "master", &bridge, "up"]).await?;
        Ok(Some(tap))
    }

    async fn remove_tap(&self, vm: u64) -> Result<(), HostError> {
        self.remove(&format!("{}{vm}", self.prefix)).await
    }

    async fn taps(&self) -> Result<Vec<u64>, HostError> {
        let number = |(name, _): (String, bool)| name.strip_prefix(&self.prefix)?.parse().ok();
        Ok(self.links().await?.into_iter().filter_map(number).collect())
    }

    async fn remove_bridge(&self, pool: u64) -> Result<(), HostError> {
        self.remove(&self.bridge(pool)).await
    }

    async fn tidy_bridges(&self, pools: &[u64]) -> Result<(), HostError> {
        let links = self.links().await?;
        let is_idle = !links.iter().any(|(_, hangs)| *hangs);
        let known: Vec<String> = pools.iter().map(|pool| self.bridge(*pool)).collect();
        let is_bridge = |name: &str| name.strip_prefix(&self.prefix).is_some_and(|rest| rest.starts_with('p'));
        for (bridge, _) in links.iter().filter(|(name, _)| is_idle || (is_bridge(name) && !known.contains(name))) {
            self.remove(bridge).await?;
        }
        Ok(())
    }

    fn describe(&self) -> String {
        format!("bridges {}p*", self.prefix)
    }
}
