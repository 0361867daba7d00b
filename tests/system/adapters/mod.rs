//! Jobs that are processes of this host: real ones, as root. What they may and may not do, and what is left of them.

mod bed;
mod contained;
mod ends;
mod guest;
mod lives;
mod streams;
