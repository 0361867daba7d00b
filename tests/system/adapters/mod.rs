//! Job adapter tests with real processes and guests, run as root: isolation, I/O, exit status and cleanup.

mod bed;
mod contained;
mod ends;
mod guest;
mod lives;
mod streams;
