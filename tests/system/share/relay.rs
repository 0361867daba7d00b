//! Passes the frames of a share's connection on, and loses all of them from a chosen one on.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// A guest that sends nothing for this long is taken to wait for a reply. If it is only slow, the cut comes earlier.
const QUIET: Duration = Duration::from_millis(15);

#[derive(Debug, Clone, Copy)]
pub(super) enum Cut {
    /// The server gets this many requests, and the guest gets nothing after the last of them.
    AfterRequests(usize),
    /// The guest gets this many messages. The server gets all that the guest sends until it waits.
    AfterMessages(usize),
}

#[derive(Default)]
pub(super) struct Relay {
    state: Mutex<State>,
    on_change: Condvar,
}

#[derive(Default)]
struct State {
    cut: Option<Cut>,
    requests: usize,
    messages: usize,
    is_reached: bool,
    is_work_done: bool,
}

impl Relay {
    /// Returns the guest's end.
    pub(super) fn attach(self: Arc<Relay>, server: UnixStream) -> UnixStream {
        let (guest, far) = UnixStream::pair().unwrap();
        let (relay, from, to) = (self.clone(), guest.try_clone().unwrap(), server.try_clone().unwrap());
        std::thread::spawn(move || relay.pass(from, to, true));
        std::thread::spawn(move || self.pass(server, guest, false));
        far
    }

    /// Counts from now on.
    pub(super) fn arm(&self, cut: Cut) {
        *self.state.lock().unwrap() = State { cut: Some(cut), ..State::default() };
    }

    pub(super) fn end_work(&self) {
        self.state.lock().unwrap().is_work_done = true;
        self.on_change.notify_all();
    }

    /// False if the work has ended before the cut.
    pub(super) fn await_cut(&self) -> bool {
        let state = self.state.lock().unwrap();
        let mut state = self.on_change.wait_while(state, |state| !state.is_reached && !state.is_work_done).unwrap();
        if !state.is_reached {
            state.cut = None;
            return false;
        }
        loop {
            let seen = state.requests;
            state = self.on_change.wait_timeout_while(state, QUIET, |state| state.requests == seen).unwrap().0;
            if state.requests == seen {
                return true;
            }
        }
    }

    fn pass(&self, mut from: UnixStream, mut to: UnixStream, is_request: bool) {
        let mut header = [0; 4];
        while from.read_exact(&mut header).is_ok() {
            let mut body = vec![0; u32::from_le_bytes(header) as usize];
            if from.read_exact(&mut body).is_err() {
                break;
            }
            if self.admits(is_request) {
                let _has_ended = to.write_all(&[&header[..], &body].concat());
            }
        }
        // The other side still reads what has passed.
        let _has_ended = to.shutdown(Shutdown::Write);
    }

    fn admits(&self, is_request: bool) -> bool {
        let mut state = self.state.lock().unwrap();
        self.on_change.notify_all();
        *if is_request { &mut state.requests } else { &mut state.messages } += 1;
        match (state.cut, is_request) {
            (None, _) | (Some(Cut::AfterMessages(_)), true) => true,
            (Some(Cut::AfterRequests(count)), true) => {
                state.is_reached |= state.requests >= count;
                state.requests <= count
            }
            (Some(Cut::AfterRequests(_)), false) => !state.is_reached,
            (Some(Cut::AfterMessages(count)), false) => {
                state.is_reached |= state.messages > count;
                !state.is_reached
            }
        }
    }
}
