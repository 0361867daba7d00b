//! Kernel notifications: of new and deleted files, and of changes to devices.

use std::io;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::net::unix::pipe::Receiver;

/// The multicast group of the kernel's own uevents.
const KERNEL_GROUP: u32 = 1;

pub(crate) struct DirectoryEvents(Receiver);

impl DirectoryEvents {
    pub(super) fn new() -> io::Result<DirectoryEvents> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        Receiver::from_owned_fd_unchecked(events).map(DirectoryEvents)
    }

    pub(crate) fn watch(dirs: &[impl AsRef<Path>]) -> io::Result<DirectoryEvents> {
        let events = DirectoryEvents::new()?;
        for dir in dirs {
            events.add(dir.as_ref())?;
        }
        Ok(events)
    }

    pub(super) fn add(&self, dir: &Path) -> io::Result<()> {
        inotify::add_watch(&self.0, dir, WatchFlags::CREATE | WatchFlags::MOVE | WatchFlags::DELETE)?;
        Ok(())
    }

    pub(crate) async fn next(&self) {
        next_event(&self.0, |_| true).await;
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
        next_event(&self.0, |event| event.split(|byte| *byte == 0).any(|field| field == b"SUBSYSTEM=block")).await;
    }
}

async fn next_event(events: &Receiver, is_wanted: fn(&[u8]) -> bool) {
    let mut buffer = [0; 4096];
    while events.readable().await.is_ok() {
        match events.try_read(&mut buffer) {
            Ok(length) if !is_wanted(buffer.get(..length).unwrap_or_default()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            // The only other error is an overflow, in which a wanted event may have been lost.
            Ok(_) | Err(_) => return,
        }
    }
}
