//! The rules that decide every warning about the cluster's objects and about writes to them.
//!
//! - A **risk** is a standing condition of an object. [`RISKS`] has a row for each.
//! - A **loss** is what one write takes away. [`LOSSES`] has a row for each.
//!
//! The rules are pure functions, which the serving node evaluates outside the replicated state. So a new rule needs no
//! rules number, and its wording may change. CONTRIBUTING.md has the steps for adding one.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod inheritance;
mod losses;
mod object;
mod reply;
mod standing;
mod survey;
mod touched;
mod warning;
mod write;

pub use losses::{LOSSES, Loss};
pub use object::Object;
pub use reply::{Remark, added_risks, losses_of};
pub use standing::{Finding, RISKS, Risk, changed_seq, messages, volume_file_system, warning_line};
pub use survey::Survey;
pub use warning::Warning;
pub use write::Write;
