//! `blixard-guest wait-cloud-init`: waits until cloud-init has finished this boot, and prints its result.

use blixard_guest::cloud_init::RUNNING_LINE;
use inotify::{Inotify, WatchMask};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

/// cloud-init links its result into this directory at the end of its last stage.
const RUN_DIRECTORY: &str = "/run/cloud-init";
const RESULT_FILE: &str = "result.json";
const LOG_FILE: &str = "/var/log/cloud-init.log";
/// Together, these keep the warnings within one atomic write to a pipe.
const WARNINGS_MAX: usize = 8;
const WARNING_BYTES_MAX: usize = 400;
const INTERRUPTED: &str = "the previous boot ended before cloud-init had finished, and its last step is not repeated";
/// How long systemd may take to finish the boot after that.
const BOOT_END_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn run() -> ExitCode {
    let mut output = io::stdout().lock();
    let printed = wait_for_result(Path::new(RUN_DIRECTORY), &mut output).and_then(|result| {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(wait_for_systemd());
        let warnings = File::open(LOG_FILE).map(|log| warnings(BufReader::new(log))).unwrap_or_default();
        io::stderr().write_all(warnings.join("\n").as_bytes())?;
        output.write_all(&result)?;
        output.flush()
    });
    if printed.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn wait_for_result(directory: &Path, output: &mut impl Write) -> io::Result<Vec<u8>> {
    let mut changes = Inotify::init()?;
    changes.watches().add(directory, WatchMask::CREATE | WatchMask::MOVED_TO)?;
    let mut announcement = RUNNING_LINE;
    loop {
        match std::fs::read(directory.join(RESULT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => return result,
        }
        output.write_all(std::mem::take(&mut announcement))?;
        output.flush()?;
        changes.read_events_blocking(&mut [0; 4096])?;
    }
}

/// The warnings since the last boot that cloud-init completed before this one. Older versions only log them.
fn warnings(log: impl BufRead) -> Vec<String> {
    let mut warnings: Vec<String> = Vec::new();
    let mut has_finished = true;
    for line in log.split(b'\n').map_while(Result::ok) {
        let line = String::from_utf8_lossy(&line);
        let is_banner = |words| line.contains("Cloud-init v. ") && line.contains(words);
        has_finished |= is_banner(" finished at ");
        let mut warning = line.split_once("[WARNING]: ").map(|(_, message)| message);
        if is_banner(" running 'init-local' at ") {
            match std::mem::take(&mut has_finished) {
                true => warnings.clear(),
                false => warning = Some(INTERRUPTED),
            }
        }
        let warning = warning.and_then(|text| text.get(..text.floor_char_boundary(WARNING_BYTES_MAX)));
        let new = warning.map(str::to_owned).filter(|text| warnings.len() < WARNINGS_MAX && !warnings.contains(text));
        warnings.extend(new);
    }
    warnings
}

/// cloud-init writes its result just before its unit ends, while systemd still reports the system as starting.
async fn wait_for_systemd() {
    let mut systemctl = tokio::process::Command::new("systemctl");
    systemctl.args(["is-system-running", "--wait"]).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    // A guest without systemd, or with a failed or slow unit, is ready all the same.
    let _ = tokio::time::timeout(BOOT_END_TIMEOUT, systemctl.status()).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn warnings_outlast_only_an_interrupted_boot() {
        let boot = |text| format!("Cloud-init v. 22 running 'init-local' at 1\n1 - a.py[WARNING]: {text}\n  more\n");
        let end = "Cloud-init v. 22 finished at 2\n";
        let log = [&boot("old"), end, &boot("cut"), &boot("new"), end].concat();
        assert_eq!(warnings(log.as_bytes()), ["cut", INTERRUPTED, "new"]);
    }

    #[test]
    fn the_wait_ends_when_the_result_is_linked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_owned();
        let (mut printed, mut output) = io::pipe().unwrap();
        let waiting = std::thread::spawn(move || wait_for_result(&path, &mut output).unwrap());
        let mut line = [0; RUNNING_LINE.len()];
        printed.read_exact(&mut line).unwrap();
        assert_eq!(line, RUNNING_LINE);

        std::fs::write(directory.path().join("stored.json"), "{}").unwrap();
        std::os::unix::fs::symlink("stored.json", directory.path().join(RESULT_FILE)).unwrap();
        assert_eq!(waiting.join().unwrap(), b"{}");
        assert_eq!(printed.read(&mut line).unwrap(), 0, "the line is printed once");

        let mut output = Vec::new();
        assert_eq!(wait_for_result(directory.path(), &mut output).unwrap(), b"{}");
        assert!(output.is_empty());
    }
}
