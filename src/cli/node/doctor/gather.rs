//! Observes the host. Nothing here changes it, resolves a name or sends a packet.

use super::facts::{Clock, Facts, GuestAgent, Iommu, NodeState, Port, Privileged, Program, Tiny};
use blixard_client::{Cluster, view};
use blixard_cluster::member_file::Member;
use blixard_config::Config;
use blixard_engine_agent::find_guest_agent;
use blixard_engine_host::command::{PROGRAM_TIMEOUT, run};
use blixard_engine_host::net::checks::{self, Needs, PoolNeeds};
use blixard_engine_host::net::probe;
use blixard_engine_host::sandbox::Sandbox;
use blixard_engine_host::{CgroupTree, GUEST_UID_BASE};
use blixard_engine_hypervisor::{Hypervisor, Qemu, qemu};
use blixard_engine_state::{CONTAINER_KERNEL, DEFAULT_NETWORK, DEFAULT_POOL};
use blixard_ninep::client::{Client, ClientError};
use blixard_peers::host_and_port;
use blixard_serve::{QEMU, bind_addresses};
use blixard_text::dial::{ANY_HOST, TLS_PORT};
use blixard_text::{Code, Dial};
use ipnetwork::IpNetwork;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use tokio::net::TcpSocket;

/// The name of the cgroup and the tables that are checked but not created.
const PROBE_NAME: &str = "bxdoctor";

const PROGRAMS: [Program; 7] = [
    Program { name: "setpriv", needed_for: "starting VMs", is_essential: true },
    Program { name: "qemu-img", needed_for: "disks and disk images", is_essential: false },
    Program { name: "dnsmasq", needed_for: "guests' DHCP and DNS", is_essential: false },
    Program { name: "bsdtar", needed_for: "importing archives and OVAs", is_essential: false },
    Program { name: "gzip", needed_for: "importing .gz images", is_essential: false },
    Program { name: "xz", needed_for: "importing .xz images", is_essential: false },
    Program { name: "zstd", needed_for: "importing .zst images", is_essential: false },
];

pub(super) async fn gather(config: &Config) -> Facts {
    let is_root = rustix::process::geteuid().is_root();
    let member = Member::read(&config.data_dir).ok();
    let (client, wait) = match try_connect(config).await {
        Some(Ok(client)) => (Some(Cluster::from(client)), None),
        Some(Err(error)) if error.is_refused_with(Code::Again) => (None, Some(error.to_string())),
        Some(Err(_)) | None => (None, None),
    };
    let node = match (&client, &member) {
        (Some(_), _) => NodeState::Running,
        (None, _) if wait.is_some() => NodeState::Starting,
        (None, Some(_)) => NodeState::Stopped,
        (None, None) => NodeState::NoCluster,
    };
    let path_errors = config.check_paths().err();
    let status = match &client {
        Some(client) => client.own_node().await.unwrap_or_default(),
        None => view::Node::default(),
    };
    let run_as = is_root.then_some((GUEST_UID_BASE, GUEST_UID_BASE));
    let sandbox = Sandbox { run_as, inputs: &[], output: None, timeout: PROGRAM_TIMEOUT };
    Facts {
        path_errors: path_errors.iter().flat_map(|errors| errors.iter()).cloned().collect(),
        node,
        wait,
        is_witness: is_witness(config),
        qemu: Qemu::new(QEMU).probe(run_as).await,
        node_accelerator: status.local.as_ref().and_then(|local| local.accelerator.clone()),
        sandbox: sandbox.run("true", &[]).await.map(drop).map_err(|error| error.to_string()),
        shared_storage: match &config.shared_dir {
            Some(dir) => Some(shared_storage(&dir.to_string_lossy(), is_root).await),
            None => None,
        },
        missing_firmware: qemu::missing_firmware(false),
        missing_programs: missing_programs().await,
        guest_agent: find_guest_agent(&config.guest_agent_candidates())
            .map(|agent| GuestAgent { is_dynamic: agent.is_dynamic(), path: agent.path }),
        tiny: tiny(&config.images),
        fuse: blixard_fs_fuse::check(),
        ports: ports(config, member.as_ref()),
        ingress: ingress(config).await,
        iommu: iommu(),
        clock: clock(&status).await,
        data_dir: config.data_dir.clone(),
        free_bytes: free_bytes(&config.data_dir),
        privileged: if is_root { Some(privileged(&needs(config, client.as_ref()).await).await) } else { None },
    }
}

fn is_witness(config: &Config) -> bool {
    config.hypervisor == blixard_config::Hypervisor::None
}

/// Connects to the configured node through its Unix socket.
pub(super) async fn connect(config: &Config) -> Option<Cluster> {
    try_connect(config).await?.ok().map(Cluster::from)
}

/// None if it has no such socket.
async fn try_connect(config: &Config) -> Option<Result<Client, ClientError>> {
    Some(Client::connect(config.listen.iter().find(|dial| matches!(dial, Dial::Unix(_)))?).await)
}

/// Other programs look at the directory, because a network file system can hang.
async fn shared_storage(dir: &str, is_root: bool) -> Result<String, String> {
    if is_root {
        let id = GUEST_UID_BASE.to_string();
        let entered =
            run("setpriv", &["--reuid", &id, "--regid", &id, "--clear-groups", "env", "-C", dir, "true"]).await;
        entered.map_err(|_| format!("guests cannot reach {dir}"))?;
    }
    let mounts = run("findmnt", &["--raw", "--output=TARGET,FSTYPE,OPTIONS", "--target", dir]).await;
    Ok(String::from_utf8_lossy(&mounts.map_err(|error| error.0)?).lines().last().unwrap_or_default().to_owned())
}

async fn missing_programs() -> Vec<Program> {
    let mut missing = Vec::new();
    for program in PROGRAMS {
        if run(program.name, &["--version"]).await.is_err() {
            missing.push(program);
        }
    }
    missing
}

fn tiny(images: &Path) -> Tiny {
    let dir = images.join(CONTAINER_KERNEL);
    match std::fs::read_dir(&dir) {
        Ok(entries) => {
            Tiny::Files(entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Tiny::Absent,
        Err(error) => Tiny::Unreadable(format!("{}: {error}", dir.display())),
    }
}

fn ports(config: &Config, member: Option<&Member>) -> Vec<Port> {
    let port = |host: &str, number, listen: &[Dial], is_configured| {
        let attempts = bind_addresses(host, number, listen).into_iter().map(try_bind);
        Port { number, is_configured, bind: attempts.reduce(Result::or).unwrap_or(Ok(())) }
    };
    let peer = member.filter(|member| !member.address.is_empty()).and_then(|m| host_and_port(&m.address).ok());
    let mut ports: Vec<_> = peer.iter().map(|(host, number)| port(host, *number, &config.listen, true)).collect();
    for dial in config.listen.iter().chain(&config.insecure_listen) {
        if let Dial::Tcp { host, port: number } | Dial::Tls { host, port: number } = dial
            && *number != 0
            && peer.as_ref().is_none_or(|(_, peer_port)| peer_port != number)
        {
            ports.push(port(host, *number, &[], true));
        }
    }
    if let Some(address) = config.http.listen.filter(|address| address.port() != 0) {
        ports.push(Port { number: address.port(), is_configured: true, bind: try_bind(address) });
    }
    if peer.is_none() && ports.iter().all(|port| port.number != TLS_PORT) {
        ports.push(port(ANY_HOST, TLS_PORT, &[], false));
    }
    ports
}

fn ingress_addresses(config: &Config) -> impl Iterator<Item = SocketAddr> {
    config.ingress.listen.into_iter().chain(config.ingress.redirect).filter(|address| address.port() != 0)
}

/// A node starts without these ports, and its gateway keeps them after it has stopped. So only the process that
/// listens shows whose they are.
async fn ingress(config: &Config) -> Vec<(SocketAddr, io::Result<()>)> {
    let mut ports = Vec::new();
    for address in ingress_addresses(config) {
        let bound = try_bind(address);
        let is_own = bound.is_err() && is_held_by_blixard(address).await;
        ports.push((address, if is_own { Ok(()) } else { bound }));
    }
    ports
}

async fn is_held_by_blixard(address: SocketAddr) -> bool {
    let sockets = run("ss", &["-Hltnp", "src", &address.to_string()]).await.unwrap_or_default();
    // Each process is listed as ("NAME",pid=1,fd=2).
    for process in String::from_utf8_lossy(&sockets).split("pid=").skip(1) {
        let pid = process.split(',').next().unwrap_or_default();
        let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        if program.file_name().is_some_and(|name| name.to_string_lossy().starts_with("blixard")) {
            return true;
        }
    }
    false
}

fn iommu() -> Iommu {
    let groups = std::fs::read_dir("/sys/kernel/iommu_groups").map_or(0, Iterator::count);
    let acpi_tables = Path::new("/sys/firmware/acpi/tables");
    if groups > 0 {
        Iommu::Groups(groups)
    } else if acpi_tables.join("DMAR").exists() {
        Iommu::UnusedIntel
    } else if acpi_tables.join("IVRS").exists() {
        Iommu::UnusedAmd
    } else {
        Iommu::Absent
    }
}

/// Binds without listening. With SO_REUSEADDR, that does not hinder a node that starts at the same moment.
fn try_bind(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)
}

async fn clock(status: &view::Node) -> Clock {
    // It reports the kernel's flag, which every time service sets.
    let reply = run("timedatectl", &["show", "--property=NTPSynchronized", "--value"]).await;
    let problem = status.problems.iter().find(|problem| problem.part == "clock");
    let offset_warning = problem.map(|problem| problem.reason.clone());
    Clock { is_synchronized: reply.ok().map(|reply| reply.trim_ascii() == b"yes"), offset_warning }
}

/// The free space of the file system on which the directory is, or would be created.
fn free_bytes(dir: &Path) -> Result<u64, String> {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir);
    let stats = rustix::fs::statvfs(existing).map_err(|error| format!("{}: {error}", existing.display()))?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

async fn privileged(needs: &Needs) -> Privileged {
    Privileged {
        cgroups: CgroupTree::inspect(PROBE_NAME).map(|tree| tree.missing_controllers()).map_err(|error| error.0),
        taps: probe::taps().map_err(|error| error.0),
        nftables: probe::nftables(PROBE_NAME).await.map_err(|error| error.cause),
        network: checks::run(needs).await,
    }
}

/// Has the running node's pools, or else the pool of a new cluster.
pub(super) async fn needs(config: &Config, client: Option<&Cluster>) -> Needs {
    let member = Member::read(&config.data_dir).ok();
    let pools = match client {
        _ if is_witness(config) => Some(Vec::new()),
        Some(client) => client.filter_map("ipam", pool_needs).await.ok(),
        None => None,
    };
    Needs {
        may_have_other_pools: pools.is_none() && member.is_some(),
        pools: pools.unwrap_or_else(|| default_pool().into_iter().collect()),
        ingress: ingress_addresses(config).collect(),
        peer_address: member.filter(|member| !member.peers.is_empty()).map(|member| member.address),
    }
}

fn pool_needs(pool: view::Pool) -> Option<PoolNeeds> {
    let view::Pool { name, network, gateway, bridge, dhcp, dns, nat, used, .. } = pool;
    Some(PoolNeeds { name, network: network.parse().ok()?, gateway, bridge, dhcp, dns, nat, has_leases: used > 0 })
}

fn default_pool() -> Option<PoolNeeds> {
    let network: IpNetwork = DEFAULT_NETWORK.parse().ok()?;
    Some(PoolNeeds {
        name: DEFAULT_POOL.to_owned(),
        network,
        gateway: network.iter().nth(1),
        bridge: None,
        dhcp: true,
        dns: true,
        nat: true,
        has_leases: false,
    })
}
