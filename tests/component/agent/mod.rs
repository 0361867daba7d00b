//! Fault-injection tests for the agent: the real engine, agent and supervisor on a simulated hypervisor and host.
//!
//! Time is paused and advances only when all tasks are waiting, so delays cost nothing and tests do not depend on the
//! wall clock.

mod bed;
mod guests;
mod jobs;
mod lives;
mod many;
mod panics;
mod steps;
mod world;
