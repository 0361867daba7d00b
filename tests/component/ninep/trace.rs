//! The server logs one line per message while its tracing target is enabled.

use super::fixture::TestServer;
use crate::support::wait::wait_for;
use blixard::ninep::{Dialect, Reply, Request};
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use tracing_subscriber::EnvFilter;

/// Captured log output.
#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl CapturedLog {
    fn matching(&self, word: &str) -> Vec<String> {
        let text = String::from_utf8(self.0.lock().unwrap().clone()).unwrap();
        text.lines().filter(|line| line.contains(word)).map(|line| line.trim().to_owned()).collect()
    }
}

#[test]
fn messages_are_traced_only_while_enabled() {
    let lines = CapturedLog::default();
    let writer = lines.clone();
    let (filter, switch) = tracing_subscriber::reload::Layer::new(EnvFilter::new("info"));
    let format = tracing_subscriber::fmt::layer().with_writer(move || writer.clone()).with_ansi(false).without_time();
    use tracing_subscriber::prelude::*;
    tracing_subscriber::registry().with(filter).with(format).init();

    let server = TestServer::start();
    for dialect in Dialect::ALL {
        let raw = &mut server.session_with_dialect(dialect);
        raw.rpc(4710, &Request::Clunk { fid: 4710 });
        assert!(lines.matching("4710").is_empty(), "tracing is off");
        switch.reload(EnvFilter::new("info,blixard::ninep::trace=trace")).unwrap();
        raw.rpc(4711, &Request::Clunk { fid: 0 });
        raw.send_bytes(b"\x07\0\0\0\xfe\x68\x12");
        let response = raw.receive();
        assert!(matches!(response.reply(), Reply::Error { .. } | Reply::Lerror { .. }));
        switch.reload(EnvFilter::new("info")).unwrap();
        raw.rpc(4710, &Request::Clunk { fid: 4710 });
        let (request_line, reply_line) = ("Tclunk tag 4711 fid 0", "Rclunk tag 4711");
        wait_for("both lines to be logged", || lines.matching("tag 4711").len() == 2);
        let ends = |line: &str, end: &str| line.ends_with(end) && line.contains("TRACE blixard::ninep::trace");
        let traced = lines.matching("tag 4711");
        assert!(ends(&traced[0], request_line) && ends(&traced[1], reply_line), "{traced:?}");
        let unknown = lines.matching("tag 4712");
        assert!(unknown[0].contains("T254 tag 4712: invalid message: there is no message type 254"), "{unknown:?}");
        assert_eq!(unknown.len(), 2);
        assert!(lines.matching("4710").is_empty(), "tracing is off again");
        lines.0.lock().unwrap().clear();
    }
}
