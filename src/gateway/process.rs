//! The gateway's process: it gives up its privileges, and follows the daemon's orders until their link closes.

use crate::egress::Guests;
use crate::ingress;
use crate::link::Link;
use crate::protocol::Order;
use blixard_util::task::{TaskKind, TaskSet};
use rustix::process::{DumpableBehavior, Gid, Resource, Rlimit, Uid, getrlimit, setrlimit};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

static INGRESS: TaskKind = TaskKind::new("ingress");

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

async fn serve(link: Link, roots: RootCertStore) -> io::Result<()> {
    let link = Arc::new(link);
    let mut guests = Guests::new(link.clone(), roots)?;
    let mut listeners = TaskSet::new(&INGRESS);
    loop {
        let accepted = tokio::select! {
            accepted = link.accept() => accepted,
            // The daemon starts another process.
            failure = guests.failed() => return Err(io::Error::other(failure)),
            Some(_panicked) = listeners.join_next() => return Err(io::Error::other("a listener has failed")),
        };
        let Ok((mut call, sockets)) = accepted else { return Ok(()) };
        let _cancelled = match call.request().await {
            Ok(Order::Serve { guest, policy }) => call.reply(guests.serve(guest, policy, sockets)).await,
            Ok(Order::Collect { guest }) => call.reply(io::Result::Ok(guests.collect(&guest))).await,
            Ok(Order::Dismiss { guest }) => {
                guests.dismiss(&guest);
                call.reply(io::Result::Ok(())).await
            }
            Ok(Order::Listen) => call.reply(ingress::start(sockets, &mut listeners)).await,
            Err(error) => Err(error),
        };
    }
}
