//! inotify events in the guest for changes on the host.

use super::fixture::{Setup, shell};
use crate::support::wait::wait_for;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

fn watch(path: &Path) -> OwnedFd {
    let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watcher, path, WatchFlags::ALL_EVENTS).unwrap();
    watcher
}

fn await_events(watcher: &OwnedFd, name: &str, mut missing: ReadFlags) {
    wait_for(format!("{missing:?} for '{name}'"), || {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(watcher, &mut buffer);
        while let Ok(event) = reader.next() {
            if event.file_name().unwrap_or_default().to_bytes() == name.as_bytes() {
                missing -= event.events();
            }
        }
        missing.is_empty()
    });
}

#[test]
fn a_watcher_learns_of_each_change_and_the_files_stay_untouched() {
    let written = ReadFlags::MODIFY | ReadFlags::CLOSE_WRITE;
    let describe = "find . -printf '%p %i %m %s %T@ %C@\\n' | sort";
    for is_read_only in [false, true] {
        let mut setup = Setup::new();
        setup.options.mount.is_read_only = is_read_only;
        shell(&setup.host(), "mkdir -p src t/u v/w; touch t/u/1 t/u/2 v/w/1 src/a src/b src/c src/d src/e");
        let share = setup.mount("guest");
        for (watched, change, name, expected) in [
            ("src", "echo x >>src/a", "a", written),
            ("src/b", "echo x >>src/b", "", written),
            (".", "echo x >new", "new", written | ReadFlags::CREATE),
            ("src", "sed -i 1d src/c", "c", written),
            ("src/d", "sed -i 1d src/d", "", ReadFlags::DELETE_SELF),
            ("src", "chmod +x src/e", "e", ReadFlags::ATTRIB),
            ("src", "rm src/e", "e", ReadFlags::DELETE),
            (".", "ln -s new link", "link", ReadFlags::CREATE),
            (".", "mkdir unread", "unread", ReadFlags::CREATE | ReadFlags::ISDIR),
            ("t/u", "rm -r t", "2", ReadFlags::DELETE),
            ("v/w/1", "rm -r v/w; mkdir v/w; touch v/w/1", "", ReadFlags::DELETE_SELF),
            ("v/w", "mv v ..", "", ReadFlags::DELETE_SELF),
            ("src/b", "mv src/b moved", "", ReadFlags::MOVE_SELF),
            (".", "mv src lib", "src", ReadFlags::MOVED_FROM | ReadFlags::ISDIR),
            ("unread", "touch unread/file", "file", ReadFlags::CREATE),
        ] {
            let watcher = watch(&share.guest.join(watched));
            share.await_changes();
            let before = shell(&share.host, &format!("{change}; {describe}"));
            await_events(&watcher, name, expected);
            assert_eq!(shell(&share.host, describe), before);
        }
        share.await_changes();
        assert_eq!(shell(&share.guest, describe), shell(&share.host, describe));
    }
}
