//! Access control and per-user limits: sessions, browser logins, confinement, privacy, revocation and quotas.

pub(super) mod confinement;
pub(super) mod fair_slots;
pub mod logins;
pub(super) mod open_quota;
pub(super) mod per_user;
pub(super) mod privacy;
mod revocation;
pub mod sessions;
