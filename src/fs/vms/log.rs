//! `vms/ID/log`, `timed-log`, `last-output` and `update-output`: the console's past output.

use super::render;
use crate::core::table::RequestContext;
use blixard_engine_hypervisor::ConsoleLog;
use blixard_text::time::rfc3339;
use blixard_text::{Refusal, escaped};

/// A guest that prints only newlines would otherwise make the file 26 times as large as its log.
const TIMED_LINES_MAX: usize = 1 << 18;
const LAST_LINES_MAX: usize = 10;
const LAST_LINE_BYTES_MAX: usize = 1_000;
/// The guest writes these before and after the output of an entry point.
const OUTPUT_START: &str = "blixard: ready after ";
const OUTPUT_END: &str = "blixard-guest: the entry point has ended";

fn read(request: &RequestContext<'_>) -> Result<ConsoleLog, Refusal> {
    request.server.host().console_log(render::vm(request)?.id)
}

pub(super) fn plain(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(String::from_utf8_lossy(read(request)?.text()).into_owned())
}

pub(super) fn timed(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let log = read(request)?;
    let excess = log.lines().count().saturating_sub(TIMED_LINES_MAX);
    let mut text = String::new();
    for (time_ms, line) in log.lines().skip(excess) {
        text.extend([&*rfc3339(time_ms), " ", &String::from_utf8_lossy(line)]);
    }
    Ok(text)
}

pub(super) fn last_output(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(lines_before_end(&without_escapes(&read(request)?), render::vm(request)?.power.is_active()))
}

pub(super) fn update_output(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let vm = render::vm(request)?;
    let failure = vm.operations.last_outcomes().update_failure.as_ref();
    let Some(generation) = failure.and_then(|failure| failure.generation) else { return Ok(String::new()) };
    Ok(lines_of_last_boot(&without_escapes(&request.server.host().console_log_until(vm.id, generation)?)))
}

fn without_escapes(log: &ConsoleLog) -> String {
    String::from_utf8_lossy(&anstream::adapter::strip_bytes(log.text()).into_vec()).into_owned()
}

/// The last output of an entry point, whether or not it has ended.
fn lines_of_last_boot(log: &str) -> String {
    let Some(start) = log.rfind(OUTPUT_START) else { return String::new() };
    let boot = log.get(start..).unwrap_or_default();
    last_lines(boot.rsplit_once(OUTPUT_END).map_or(boot, |(output, _)| output))
}

/// Empty unless an entry point has ended in the last boot that is over.
fn lines_before_end(log: &str, is_booting_again: bool) -> String {
    let Some((before, after)) = log.rsplit_once(OUTPUT_END) else { return String::new() };
    if after.matches(OUTPUT_START).count() > usize::from(is_booting_again) {
        return String::new();
    }
    last_lines(before)
}

fn last_lines(output: &str) -> String {
    let newest_first = output.lines().rev().take_while(|line| !line.contains(OUTPUT_START)).take(LAST_LINES_MAX);
    let mut text = String::new();
    for line in Vec::from_iter(newest_first).into_iter().rev() {
        let shown = line.get(..line.floor_char_boundary(LAST_LINE_BYTES_MAX)).unwrap_or_default();
        text.extend([&escaped(shown.trim_end()), "\n"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_output_is_that_of_the_boot_that_failed() {
        let failed = format!("kernel\n{OUTPUT_START}1s\r\nbad option\r\n{OUTPUT_END} (1)\r\n");
        assert_eq!(lines_before_end(&failed, false), "bad option\n");
        let restarted = format!("{failed}{OUTPUT_START}1s\r\ncannot mount\r\n");
        assert_eq!(lines_before_end(&restarted, true), "bad option\n");
        assert_eq!(lines_before_end(&restarted, false), "");
    }

    #[test]
    fn an_update_shows_the_new_version_whether_or_not_it_has_ended() {
        let old = format!("{OUTPUT_START}1s\r\nold\r\n{OUTPUT_END} (0)\r\n");
        let hanging = format!("{old}kernel\n{OUTPUT_START}1s\r\nnew\r\n");
        assert_eq!(lines_of_last_boot(&hanging), "new\n");
        assert_eq!(lines_of_last_boot(&format!("{hanging}{OUTPUT_END} (1)\r\npower down\r\n")), "new\n");
    }
}
