//! Kernel notifications: of new and deleted files, and of changes to devices.

use std::io;
use std::path::Path;

use futures::StreamExt;
use inotify::{EventStream, Inotify, WatchMask};
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::net::unix::pipe::Receiver;

/// The multicast group of the kernel's own uevents.
const KERNEL_GROUP: u32 = 1;
/// The most events that count as one change.
const EVENTS_MAX: usize = 128;

pub(crate) struct DirectoryEvents(EventStream<Vec<u8>>);

impl DirectoryEvents {
    pub(super) fn new() -> io::Result<DirectoryEvents> {
        Inotify::init()?.into_event_stream(vec![0; 4096]).map(DirectoryEvents)
    }

    pub(crate) fn watch(dirs: &[impl AsRef<Path>]) -> io::Result<DirectoryEvents> {
        let events = DirectoryEvents::new()?;
        for dir in dirs {
            events.add(dir.as_ref())?;
        }
        Ok(events)
    }

    pub(super) fn add(&self, dir: &Path) -> io::Result<()> {
        self.0.watches().add(dir, WatchMask::CREATE | WatchMask::MOVE | WatchMask::DELETE)?;
        Ok(())
    }

    pub(crate) async fn next(&mut self) {
        self.0.by_ref().ready_chunks(EVENTS_MAX).next().await;
    }
}

pub(super) struct DeviceEvents(Receiver);

impl DeviceEvents {
    pub(super) fn watch() -> io::Result<DeviceEvents> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(KOBJECT_UEVENT))?;
        bind(&socket, &SocketAddrNetlink::new(0, KERNEL_GROUP))?;
        Receiver::from_owned_fd_unchecked(socket).map(DeviceEvents)
    }

    pub(super) async fn next_of_disk(&self) {
        let is_of_disk = |event: &[u8]| event.split(|byte| *byte == 0).any(|field| field == b"SUBSYSTEM=block");
        let mut buffer = [0; 4096];
        while self.0.readable().await.is_ok() {
            match self.0.try_read(&mut buffer) {
                Ok(length) if !is_of_disk(buffer.get(..length).unwrap_or_default()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The only other error is an overflow, in which a wanted event may have been lost.
                Ok(_) | Err(_) => return,
            }
        }
    }
}
