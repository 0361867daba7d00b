//! The gateway's process: it gives up its privileges, and follows the daemon's orders.
//!
//! When its daemon is gone, it accepts no more connections, and keeps those that it has. It still resolves the VMs
//! that guests' rules name. The next daemon adopts it, and takes its listeners for a new gateway. The old one exits
//! after its last connection.

use crate::egress::Guests;
use crate::ingress::Visitors;
use crate::link::{Call, Link};
use crate::protocol::{Order, VERSION};
use rustix::process::{DumpableBehavior, Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;

/// The rest of a large host's CPUs are for its guests.
const THREADS_MAX: usize = 4;

/// The link is the standard input. `roots` has the authorities that servers are verified with. Call it before any
/// thread is started.
pub fn main(uid: u32, roots: &Path) -> io::Result<()> {
    let mut store = RootCertStore::empty();
    // Without any, no secret is sent, and `denied` says why.
    store
        .add_parsable_certificates(CertificateDer::pem_slice_iter(&std::fs::read(roots).unwrap_or_default()).flatten());
    drop_privileges(uid)?;
    let threads = std::thread::available_parallelism()?.get().min(THREADS_MAX);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
    let served = runtime.block_on(async { serve(Link::new(io::stdin().as_fd().try_clone_to_owned()?)?, store).await });
    // A lookup of a name cannot be interrupted.
    runtime.shutdown_background();
    served
}

fn drop_privileges(uid: u32) -> io::Result<()> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    // It must not inherit the daemon's protection from the OOM killer. This fails only if there is none.
    let _ = std::fs::write("/proc/self/oom_score_adj", "0");
    if rustix::process::geteuid().is_root() {
        let (user, group) = (Uid::from_raw(uid), Gid::from_raw(uid));
        set_thread_groups(&[])?;
        set_thread_res_gid(group, group, group)?;
        set_thread_res_uid(user, user, user)?;
    }
    // A core dump could contain a secret.
    rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(set_no_new_privs(true)?)
}

struct Gateway {
    guests: Guests,
    visitors: Visitors,
    /// Where the next daemon connects.
    adoptions: Option<UnixListener>,
}

/// Runs in a test's process too. After an error, the daemon starts another gateway.
pub async fn serve(link: Link, roots: RootCertStore) -> io::Result<()> {
    let mut gateway = Gateway { guests: Guests::new(roots)?, visitors: Visitors::new(), adoptions: None };
    let mut link = Arc::new(link);
    let mut is_draining = false;
    loop {
        gateway.follow(link, is_draining).await?;
        is_draining = true;
        match gateway.await_adoption().await? {
            Some(next) => link = Arc::new(next),
            None => return Ok(()),
        }
    }
}

impl Gateway {
    /// Returns when the daemon is gone, or when a draining gateway has no work left.
    async fn follow(&mut self, link: Arc<Link>, is_draining: bool) -> io::Result<()> {
        self.guests.attach(link.clone());
        while !(is_draining && self.is_drained()) {
            let accepted = tokio::select! {
                accepted = link.accept() => accepted,
                advanced = advance(&mut self.guests, &mut self.visitors) => {
                    advanced?;
                    continue;
                }
            };
            let Ok((call, sockets)) = accepted else { break };
            let _cancelled = self.obey(call, sockets).await;
        }
        self.guests.detach();
        self.visitors.detach();
        Ok(())
    }

    /// None if there is no work left for a daemon to adopt.
    async fn await_adoption(&mut self) -> io::Result<Option<Link>> {
        while let Some(adoptions) = &self.adoptions
            && !self.is_drained()
        {
            tokio::select! {
                accepted = adoptions.accept() => return Link::new(accepted?.0.into_std()?.into()).map(Some),
                advanced = advance(&mut self.guests, &mut self.visitors) => advanced?,
            }
        }
        Ok(None)
    }

    fn is_drained(&self) -> bool {
        self.guests.is_drained() && self.visitors.is_drained()
    }

    async fn obey(&mut self, mut call: Call, sockets: Vec<OwnedFd>) -> io::Result<()> {
        match call.request().await? {
            Order::Serve { guest, policy } => call.reply(self.guests.serve(guest, *policy, sockets)).await,
            Order::Collect { guest } => call.reply(io::Result::Ok(self.guests.collect(&guest))).await,
            Order::Dismiss { guest } => {
                self.guests.dismiss(&guest);
                call.reply(io::Result::Ok(())).await
            }
            Order::Attach { https_port } => {
                let link = only(sockets).and_then(Link::new);
                call.reply(link.map(|link| self.visitors.attach(link, https_port))).await
            }
            Order::Listen => call.reply(only(sockets).and_then(|listener| self.visitors.listen(listener))).await,
            Order::Requests { vm } => call.reply(io::Result::Ok(self.visitors.log().recent(vm))).await,
            Order::Count => call.reply(io::Result::Ok(self.visitors.log().take_counts())).await,
            Order::AwaitAdoption => {
                let listener = only(sockets).and_then(|socket| UnixListener::from_std(socket.into()));
                call.reply(listener.map(|listener| self.adoptions = Some(listener))).await
            }
            Order::Surrender => {
                self.guests.surrender().await;
                let listeners = self.visitors.surrender();
                call.reply(io::Result::Ok(VERSION)).await?;
                call.pass(&Vec::from_iter(listeners.iter().map(OwnedFd::as_fd))).await
            }
        }
    }
}

/// Resolves when some work has ended. Cancel safe.
async fn advance(guests: &mut Guests, visitors: &mut Visitors) -> io::Result<()> {
    tokio::select! {
        advanced = guests.advance() => advanced.map_err(io::Error::other),
        advanced = visitors.advance() => advanced.map_err(io::Error::other),
    }
}

fn only(mut sockets: Vec<OwnedFd>) -> io::Result<OwnedFd> {
    sockets.pop().ok_or_else(|| io::Error::other("out of file descriptors"))
}
