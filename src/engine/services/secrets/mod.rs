//! The node's part in secrets: its copy of the cluster keys, encryption, and the values that jobs receive.

mod delivery;
pub mod envelope;
mod key_store;
mod reconciler;
mod state_envelope;

pub use delivery::{open_offsite_password, open_secret, open_secrets, open_setting};
pub use key_store::{FetchKeys, KeyStore};
pub use state_envelope::StateKey;
