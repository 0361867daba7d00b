//! Asks before a write that takes something away. Only a person gets such a question, so that no script hangs.

use crate::failure::Failure;
use crate::output::confirm;
use crate::typed::is_typed;
use crate::warnings::{mark_as_shown, warn_once};
use blixard_text::one_line;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

/// With the value 1, it acts as `--yes` does on the questions about losses.
const VARIABLE: &str = "BLIXARD_YES";

/// The user has given `--yes`, or this command has had its one question.
static IS_GIVEN: AtomicBool = AtomicBool::new(false);

/// The losses that the client has found itself, and that await the command's question.
static PENDING: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// A question that a command asks even if the node names no loss.
pub struct Question {
    /// Whole lines, which come before the node's.
    pub facts: String,
    pub prompt: String,
}

/// No further loss of this command needs a question.
pub fn give() {
    IS_GIVEN.store(true, Ordering::Relaxed);
}

/// Whether a loss needs a question.
pub fn is_needed() -> bool {
    !IS_GIVEN.load(Ordering::Relaxed) && std::env::var_os(VARIABLE).is_none_or(|value| value != "1") && is_typed()
}

/// Fails unless the answer is yes. The losses are not repeated as warnings later.
pub fn ask(Question { mut facts, prompt }: Question, losses: &[String]) -> Result<(), Failure> {
    for loss in losses {
        if mark_as_shown(loss) {
            facts += &format!("{}\n", one_line(loss));
        }
    }
    confirm(&format!("{facts}{prompt}"))?;
    give();
    Ok(())
}

/// For losses that the client has found itself. A script gets them as warnings.
pub fn ask_or_warn(losses: &[String], prompt: &str) -> Result<(), Failure> {
    if !losses.is_empty() && is_needed() {
        return ask(Question { facts: String::new(), prompt: prompt.to_owned() }, losses);
    }
    losses.iter().for_each(warn_once);
    Ok(())
}

/// Like [`ask_or_warn`], but leaves the question to [`confirm_all`](crate::write::confirm_all).
pub fn add_loss(loss: String) {
    if is_needed() {
        PENDING.lock().unwrap_or_else(PoisonError::into_inner).push(loss);
    } else {
        warn_once(loss);
    }
}

pub(crate) fn take_added_losses() -> Vec<String> {
    std::mem::take(&mut PENDING.lock().unwrap_or_else(PoisonError::into_inner))
}
