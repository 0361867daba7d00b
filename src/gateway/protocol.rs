//! The requests between the daemon and its gateways.
//!
//! After an upgrade, the daemon also serves the gateway of the release before. So names of variants and fields stay,
//! and a new field needs `#[serde(default)]`. If an older gateway must not ignore a change, raise [`VERSION`].

use crate::egress::policy::Policy;
use blixard_text::url_place::UrlPlace;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;

/// A daemon gives no orders to a gateway with another number, which then ends as if it had no daemon.
pub const VERSION: u32 = 1;

/// From the daemon. A guest is `vms/ID` or `jobs/ID`.
#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// Changes a guest's policy. A new guest comes with its TCP listener and its UDP socket.
    Serve { guest: String, policy: Box<Policy> },
    /// The answer has the guest's `Denials` since the last such order.
    Collect { guest: String },
    /// Ends all its connections.
    Dismiss { guest: String },
    /// Comes with a link for the questions about the names of VMs. Plain HTTP is redirected to the port.
    Attach { https_port: u16 },
    /// Comes with a listener for the names of VMs.
    Listen,
    /// The answer has the recent `Record`s of requests to this VM.
    Requests { vm: u64 },
    /// The answer has the `Counts` of requests since the last such order.
    Count,
    /// Comes with the socket to which the next daemon connects. Without it, the gateway ends with its daemon.
    AwaitAdoption,
    /// The first order of such a daemon. It frees the guests' ports. The answer is [`VERSION`], and the listeners are
    /// passed after it.
    Surrender,
}

/// From the gateway. The daemon checks each against the current state.
#[derive(Debug, Serialize, Deserialize)]
pub enum Question {
    /// The `Option<IpAddr>` of the VM with this name.
    Address { guest: String, vm: String },
    /// The `Option<String>` that names the VM at this address, if a rule of the guest could name it.
    Name { guest: String, address: IpAddr },
    /// [`Credentials`] for a host of one of the guest's secrets.
    Certificate { guest: String, host: String, port: u16 },
    /// The `Vec<u8>` that replaces a placeholder in a request to this host. `url_place` is set if it is in the URL.
    Value { guest: String, secret: String, host: String, port: u16, url_place: Option<UrlPlace> },
}

/// A server's certificate chain and private key, as PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials(pub String);

impl Credentials {
    /// Fails unless the key belongs to the first certificate.
    pub fn load(&self) -> io::Result<CertifiedKey> {
        let loaded = self.load_unchecked()?;
        loaded.keys_match().map_err(io::Error::other)?;
        Ok(loaded)
    }

    pub(crate) fn load_unchecked(&self) -> io::Result<CertifiedKey> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(self.0.as_bytes()).collect();
        let key = PrivateKeyDer::from_pem_slice(self.0.as_bytes())
            .map_err(|_| io::Error::other("there is no unencrypted private key in PEM format"))?;
        let key = default_provider().key_provider.load_private_key(key).map_err(io::Error::other)?;
        Ok(CertifiedKey::new(chain.map_err(io::Error::other)?, key))
    }
}
