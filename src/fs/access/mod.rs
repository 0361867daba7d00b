//! Access control and per-user limits: sessions, confinement, revocation and quotas.

pub(super) mod confinement;
pub(super) mod fair_slots;
pub(super) mod open_quota;
pub(super) mod per_user;
mod revocation;
pub mod sessions;
