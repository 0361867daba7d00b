//! Answers the gateway's questions. A gateway that a guest has taken over learns no more than its guests may use.

use super::authority::Authority;
use super::policy;
use blixard_engine::Engine;
use blixard_engine_host::net::Entrance;
use blixard_engine_services::secrets::{KeyStore, open_secret};
use blixard_engine_state::Guest;
use blixard_engine_state::network::vm_names;
use blixard_engine_state::secret::Secret;
use blixard_gateway::egress::placeholder::VALUE_BYTES_MAX;
use blixard_gateway::link::{Call, Link};
use blixard_gateway::protocol::{Credentials, Question};
use blixard_text::url_place::UrlPlace;
use blixard_text::{Refusal, host};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// They all share one task, and so at most one CPU.
const CALLS_MAX: usize = 256;

type Entrances = watch::Sender<BTreeMap<Guest, Arc<Entrance>>>;

struct Answers<'a> {
    engine: &'a Engine,
    keys: Option<&'a KeyStore>,
    entrances: &'a Entrances,
}

/// Fails when the process is gone.
pub(super) async fn serve(
    engine: &Engine,
    keys: Option<&KeyStore>,
    entrances: &Entrances,
    link: &Link,
) -> io::Result<()> {
    let answers = Answers { engine, keys, entrances };
    let mut calls = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(_answered_or_cancelled) = calls.next() => {}
            accepted = link.accept(), if calls.len() < CALLS_MAX => calls.push(answers.answer(accepted?.0)),
        }
    }
}

impl Answers<'_> {
    async fn answer(&self, mut call: Call) -> io::Result<()> {
        match call.request().await? {
            Question::Address { guest, vm } => call.reply(io::Result::Ok(self.address(&guest, &vm))).await,
            Question::Name { guest, address } => call.reply(io::Result::Ok(self.name(&guest, address))).await,
            Question::Certificate { guest, host, port } => {
                call.reply(self.certificate(&guest, &host, port).await).await
            }
            Question::Value { guest, secret, host, port, url_place } => {
                call.reply(self.value(&guest, &secret, &host, port, url_place).await).await
            }
        }
    }

    fn served(&self, guest: &str) -> Option<Guest> {
        Guest::named(guest).filter(|guest| self.entrances.borrow().contains_key(guest))
    }

    /// As from dnsmasq: the address in the asker's pool, or else that of the first card. A job reaches no VM.
    fn address(&self, guest: &str, name: &str) -> Option<IpAddr> {
        let state = self.engine.state();
        let asker = self.served(guest)?.vm(&state)?;
        let vm = state.vms.named(name)?;
        vm_names::address_for(asker, vm)
    }

    fn name(&self, guest: &str, address: IpAddr) -> Option<String> {
        let state = self.engine.state();
        let asker = self.served(guest)?.vm(&state)?;
        vm_names::name_at(&state, asker, address).map(str::to_owned)
    }

    /// The secret with this name, or any, if the guest may send it to this host.
    fn secret(
        &self,
        guest: &str,
        name: Option<&str>,
        host: &str,
        port: u16,
    ) -> Result<(&KeyStore, Arc<Secret>), Refusal> {
        let denied = || Refusal::denied("no permission: the guest no longer has this secret for this host");
        let state = self.engine.state();
        let guest = self.served(guest).ok_or_else(denied)?;
        let usable = policy::of(&state, guest).secrets_for(&host::normalize(host).ok_or_else(denied)?, port);
        let found = usable.iter().find(|usable| name.is_none_or(|name| name == *usable)).ok_or_else(denied)?;
        self.keys.zip(state.secrets.named(found).cloned()).ok_or_else(denied)
    }

    async fn certificate(&self, guest: &str, host: &str, port: u16) -> Result<Credentials, Refusal> {
        let (keys, secret) = self.secret(guest, None, host, port)?;
        Authority::of(keys, &secret).await?.issue(host)
    }

    async fn value(
        &self,
        guest: &str,
        name: &str,
        host: &str,
        port: u16,
        url_place: Option<UrlPlace>,
    ) -> Result<Vec<u8>, Refusal> {
        let (keys, secret) = self.secret(guest, Some(name), host, port)?;
        let value = open_secret(keys, &secret.owner, name).await?;
        // That may have waited for a new value, which came with other hosts.
        let (_, secret) = self.secret(guest, Some(name), host, port)?;
        if url_place.is_some() && url_place != secret.url_place {
            return Err(Refusal::denied(format!("no permission: secret '{name}' no longer has this place in a URL")));
        }
        match blixard_text::decode(&value) {
            // A token's file usually ends with a newline.
            Ok(text) if text.len() <= VALUE_BYTES_MAX => Ok(text.trim_ascii().into()),
            _ => Err(Refusal::invalid(format!("invalid secret '{name}': a header takes up to 8K of text"))),
        }
    }
}
