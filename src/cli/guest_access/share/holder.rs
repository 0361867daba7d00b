//! The holder: a process that serves the mounts of `blixard cpu` until the last command that uses them has ended.
//!
//! It has a session of its own, so a closed terminal or a killed command still gets an orderly end. Each command is a
//! member, with a connection that carries lines of JSON. The first member's is the holder's standard input.

use super::export::Export;
use super::mount::{IncompleteFiles, Mount};
use crate::guest_access::catch_all_signals;
use blixard_client::Cluster;
use blixard_command::failure::{Failure, explained};
use futures::FutureExt;
use futures::future::select_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, RawFd};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{UnixListener, UnixStream};

/// The first member's only message. A member leaves by ending its half of the connection.
#[derive(Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) vm: String,
    /// The first export makes the namespace.
    pub(super) exports: Vec<Export>,
    /// The abstract socket at which other commands may join.
    pub(super) address: Option<String>,
}

/// A command whose connection closes before its first answer tries again.
#[derive(Serialize, Deserialize)]
pub(super) enum Answer {
    Joined {
        session: String,
        warnings: Vec<String>,
    },
    /// The member's writes are on this machine.
    Left,
    /// It has left, but a write has failed while it was a member.
    Incomplete(String),
    Failed(String),
}

pub(super) struct Connection(Lines<BufReader<UnixStream>>);

impl Connection {
    /// Anybody can bind an abstract socket, or connect to one.
    pub(super) fn with_same_user(stream: UnixStream) -> io::Result<Connection> {
        if stream.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(Connection(BufReader::new(stream).lines()))
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        self.0.get_mut().write_all((serde_json::to_string(message)? + "\n").as_bytes()).await
    }

    /// None at the end. It is cancel-safe.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }

    pub(super) async fn end_output(&mut self) -> io::Result<()> {
        self.0.get_mut().shutdown().await
    }
}

struct Holder {
    listener: Option<UnixListener>,
    /// Never empty: the last member waits for the end of the mounts.
    members: Vec<Member>,
    mounts: Vec<Mount>,
}

struct Member {
    connection: Connection,
    /// Those of each mount, apart from the files that were incomplete when it joined.
    incomplete: Vec<IncompleteFiles>,
}

impl Member {
    async fn welcome(&mut self, mounts: &[Mount]) -> Result<(), Failure> {
        let first = mounts.first().ok_or(Failure::InvalidArguments("there is no directory to share"))?;
        for mount in mounts {
            let mut files = mount.incomplete.clone();
            let _of_earlier_commands = files.take_new();
            self.incomplete.push(files);
        }
        let answer = Answer::Joined { session: first.session.clone(), warnings: first.warnings() };
        let _leaves_at_once = self.connection.send(&answer).await;
        Ok(())
    }

    async fn dismiss(mut self, outcome: &Result<(), Failure>) {
        let answer = match (outcome, self.incomplete.iter_mut().find_map(IncompleteFiles::take_new)) {
            (Err(failure), _) => Answer::Failed(failure.to_string()),
            (Ok(()), Some(files)) => Answer::Incomplete(files),
            (Ok(()), None) => Answer::Left,
        };
        let _gone = self.connection.send(&answer).await;
    }
}

/// The holder may outlive its first command, so it must not keep that command's locks and pipes open.
pub(crate) fn close_inherited_descriptors() {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for number in numbers.into_iter().filter(|number| *number > nix::libc::STDERR_FILENO) {
        let _was_the_listing = nix::unistd::close(number);
    }
}

pub(crate) async fn run(connect: impl Future<Output = Result<Cluster, Failure>>) -> io::Result<()> {
    rustix::process::setsid()?;
    // A signal to all of a user's processes ends the members, which need their directory until then.
    let _ignored = catch_all_signals();
    let input = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    input.set_nonblocking(true)?;
    let mut first = Connection::with_same_user(UnixStream::from_std(input)?)?;
    let order: Order = first.receive().await.ok_or(io::ErrorKind::InvalidInput)?;
    // If another holder was faster, this one exits, and the command joins that one.
    let listener = order.address.as_ref().map(UnixListener::bind).transpose()?;

    let first = Member { connection: first, incomplete: Vec::new() };
    let mut holder = Holder { listener, members: vec![first], mounts: Vec::new() };
    let outcome = match connect.await {
        Ok(client) => explained(&client, holder.hold(&client, &order)).await,
        Err(failure) => Err(failure),
    };
    holder.listener = None;
    for member in holder.members {
        member.dismiss(&outcome).await;
    }
    Ok(())
}

impl Holder {
    async fn hold(&mut self, client: &Cluster, order: &Order) -> Result<(), Failure> {
        for export in &order.exports {
            self.mounts.push(Mount::start(client, &order.vm, export, self.mounts.first()).await?);
        }
        for member in &mut self.members {
            member.welcome(&self.mounts).await?;
        }
        let mut outcome = self.serve_members().await;
        self.listener = None;
        // The first ends what is left of the commands, which may need all directories.
        for mount in self.mounts.drain(..) {
            outcome = outcome.and(mount.end().await);
        }
        outcome
    }

    /// Returns when the last one wants to leave.
    async fn serve_members(&mut self) -> Result<(), Failure> {
        loop {
            let failures = select_all(self.mounts.iter_mut().map(|mount| mount.failure().boxed_local()));
            let connections = self.members.iter_mut().map(|member| &mut member.connection);
            let departures = select_all(connections.map(|connection| connection.receive::<()>().boxed_local()));
            tokio::select! {
                biased;
                (failure, index) = failures.map(|(failure, index, _)| (failure, index)) => {
                    self.mounts.remove(index);
                    return Err(failure);
                }
                index = departures.map(|(_, index, _)| index) => {
                    if self.members.len() == 1 {
                        return Ok(());
                    }
                    let outcome = self.catch_up(false).await;
                    self.members.swap_remove(index).dismiss(&outcome).await;
                }
                accepted = accept(self.listener.as_ref()) => match accepted {
                    Ok(stream) => self.admit(stream).await?,
                    // Later commands get a holder of their own.
                    Err(_) => self.listener = None,
                },
            }
        }
    }

    async fn admit(&mut self, stream: UnixStream) -> Result<(), Failure> {
        let Ok(connection) = Connection::with_same_user(stream) else { return Ok(()) };
        if self.catch_up(true).await.is_err() {
            // The connection may be dead without a sign. The command tries again with a new one.
            self.listener = None;
            return Ok(());
        }
        let mut member = Member { connection, incomplete: Vec::new() };
        member.welcome(&self.mounts).await?;
        self.members.push(member);
        Ok(())
    }

    async fn catch_up(&mut self, searches: bool) -> Result<(), Failure> {
        for mount in &mut self.mounts {
            mount.catch_up(searches).await?;
        }
        Ok(())
    }
}

async fn accept(listener: Option<&UnixListener>) -> io::Result<UnixStream> {
    match listener {
        Some(listener) => Ok(listener.accept().await?.0),
        None => std::future::pending().await,
    }
}
