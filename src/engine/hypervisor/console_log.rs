//! A console's past output, with the time of each part.

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConsoleLog {
    text: Vec<u8>,
    /// In the order of the text. The last one ends with it.
    parts: Vec<Part>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Part {
    end: usize,
    /// When the host got it, in milliseconds since 1970.
    time_ms: u64,
}

impl ConsoleLog {
    pub fn new(text: &[u8], time_ms: u64) -> ConsoleLog {
        let mut log = ConsoleLog::default();
        log.push(text, time_ms);
        log
    }

    pub fn text(&self) -> &[u8] {
        &self.text
    }

    pub fn push(&mut self, text: &[u8], time_ms: u64) {
        if !text.is_empty() {
            self.text.extend_from_slice(text);
            self.parts.push(Part { end: self.text.len(), time_ms });
        }
    }

    pub fn append(&mut self, later: ConsoleLog) {
        let start = self.text.len();
        self.text.extend(later.text);
        self.parts.extend(later.parts.into_iter().map(|part| Part { end: start + part.end, ..part }));
    }

    /// Keeps the last lines that fit into this size.
    pub fn keep_last(&mut self, bytes_max: usize) {
        let excess = self.text.len().saturating_sub(bytes_max);
        if excess == 0 {
            return;
        }
        let cut_line = self.text.iter().skip(excess - 1).position(|byte| *byte == b'\n');
        let start = excess + cut_line.unwrap_or(0);
        self.text.drain(..start);
        self.parts.retain(|part| part.end > start);
        self.parts.iter_mut().for_each(|part| part.end -= start);
    }

    /// Each part with its time.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut start = 0;
        self.parts.iter().map(move |part| {
            let text = self.text.get(start..part.end).unwrap_or_default();
            start = part.end;
            (part.time_ms, text)
        })
    }

    /// Each line with its newline, and the time of its first byte.
    pub fn lines(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut start = 0;
        self.text.split_inclusive(|byte| *byte == b'\n').map(move |line| {
            let part = self.parts.get(self.parts.partition_point(|part| part.end <= start));
            start += line.len();
            (part.map_or(0, |part| part.time_ms), line)
        })
    }

    /// The end and the time of each part, little-endian. Run directories and migrations hold them in this format.
    pub fn encode_times(&self) -> Vec<u8> {
        self.parts.iter().flat_map(|part| [part.end as u64, part.time_ms]).flat_map(u64::to_le_bytes).collect()
    }

    /// Text that the times do not cover gets `default_ms`.
    pub fn decode(text: &[u8], times: &[u8], default_ms: u64) -> ConsoleLog {
        let mut log = ConsoleLog::default();
        let (numbers, _) = times.as_chunks::<8>();
        for pair in numbers.as_chunks::<2>().0 {
            let [end, time_ms] = pair.map(u64::from_le_bytes);
            let end = usize::try_from(end).unwrap_or(usize::MAX);
            log.push(text.get(log.text.len()..end).unwrap_or_default(), time_ms);
        }
        log.push(text.get(log.text.len()..).unwrap_or_default(), default_ms);
        log
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(log: &ConsoleLog) -> Vec<(u64, &str)> {
        log.lines().map(|(time_ms, line)| (time_ms, str::from_utf8(line).unwrap())).collect()
    }

    #[test]
    fn a_line_keeps_the_time_of_its_first_byte() {
        let mut log = ConsoleLog::new(b"one\ntw", 1);
        log.append(ConsoleLog::new(b"o\nthree\n", 2));
        log.push(b"four", 3);
        assert_eq!(lines(&log), [(1, "one\n"), (1, "two\n"), (2, "three\n"), (3, "four")]);
        assert_eq!(ConsoleLog::decode(log.text(), &log.encode_times(), 9), log);
        for bytes_max in [12, 10] {
            log.keep_last(bytes_max);
            assert_eq!(lines(&log), [(2, "three\n"), (3, "four")]);
        }
    }

    #[test]
    fn damaged_times_lose_no_text() {
        let times = [2, 5, 1, 6, u64::MAX, 7].map(u64::to_le_bytes).concat();
        assert_eq!(lines(&ConsoleLog::decode(b"a\nb\n", &times, 9)), [(5, "a\n"), (9, "b\n")]);
    }
}
