//! `jobs/ctl`: where a job would go, and why, without making it.

use crate::fs::core::handles::Open;
use crate::fs::core::reply_buffer::Answers;
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode};
use crate::text::{Refusal, attrs, unknown};
use bytes::Bytes;
use std::sync::Arc;

const USAGE: &str = "# explain ATTR=VALUE ...   as for jobs/new: where such a job of yours would go, and why\n\
                     #                          the last answer is read here: echo explain memory=4G > jobs/ctl; cat jobs/ctl\n";

/// The most lines of one write: what is said of each is kept until it was read.
const LINES_MAX: usize = 16;

/// Opens it.
pub(crate) fn open(asked: &Asked<'_>, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    Ok(Arc::new(Explains { open: Open::of(asked), how, answers: Answers::default() }))
}

struct Explains {
    open: Open,
    how: OpenMode,
    answers: Answers,
}

impl Explains {
    fn explain(&self, data: &[u8]) -> Result<String, Refusal> {
        let state = self.open.server.state();
        let mut text = String::new();
        let lines = attrs::parse_lines(data)?;
        if lines.len() > LINES_MAX {
            return Err(Refusal::invalid(format!("invalid text: {LINES_MAX} lines are explained at once at most")));
        }
        for line in lines {
            let Some((word, attributes)) = line.attrs.split_first() else { continue };
            if word.key != "explain" || word.value.is_some() {
                return Err(unknown("verb", &word.key, &["explain"]));
            }
            let asks = super::attrs::ask(&self.open.asked(&state), attributes, self.how, super::attrs::EXPLAIN)?;
            text.push_str(&state.explain_route(&asks.question(&self.open.who.user)));
        }
        Ok(text)
    }
}

impl Handle for Explains {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        // Whoever has asked by another open, as two commands of a shell do, finds the answer below the usage.
        let usage = || Bytes::from(format!("{USAGE}{}", self.open.server.explained().of(&self.open.who)));
        self.answers.read(count, usage)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        // After a refusal there is nothing to be read.
        self.answers.set(String::new());
        self.open.server.explained().keep(&self.open.who, "");
        Answer::Now(self.open.noted(self.explain(&data)).map(|text| {
            self.open.server.explained().keep(&self.open.who, &text);
            self.answers.set(text);
            data.len()
        }))
    }
}
