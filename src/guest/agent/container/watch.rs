//! Kernel notifications: of new files, and of changes to devices.

use std::io;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::net::unix::pipe::Receiver;

/// The multicast group of the kernel's own uevents.
const KERNEL_GROUP: u32 = 1;

pub(super) struct NewFiles(Receiver);

impl NewFiles {
    pub(super) fn watch(dirs: &[impl AsRef<str>]) -> io::Result<NewFiles> {
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        for dir in dirs {
            inotify::add_watch(&events, dir.as_ref(), WatchFlags::CREATE | WatchFlags::MOVED_TO)?;
        }
        Receiver::from_owned_fd_unchecked(events).map(NewFiles)
    }

    pub(super) async fn next(&self) {
        discard_event(&self.0).await;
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

    pub(super) async fn next(&self) {
        discard_event(&self.0).await;
    }
}

async fn discard_event(events: &Receiver) {
    while events.readable().await.is_ok() {
        // The only other error is an overflow, which also means that something has happened.
        if !events.try_read(&mut [0; 4096]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return;
        }
    }
}
