//! Access control and per-user limits: confinement, privacy, revocation and quotas.

pub(super) mod confinement;
pub(crate) mod guest_view;
pub(super) mod open_quota;
pub(super) mod per_user;
pub(super) mod privacy;
mod revocation;
pub(crate) mod visitors;
