//! Checks of the state backend, from its responses alone.

use crate::random::Random;
use crate::world::World;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A state, which names the one that its writer had read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    pub serial: u64,
    /// Random.
    id: u64,
    parent: Option<u64>,
}

impl Document {
    /// Serials have gaps, so that their order alone does not stop a writer who has missed a state.
    pub fn after(parent: Option<Document>, random: &mut Random) -> Document {
        let serial = parent.map_or(0, |parent| parent.serial) + random.between(1, 5);
        Document { serial, id: random.u64(), parent: parent.map(|parent| parent.id) }
    }

    /// JSON, padded to up to four parts.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = serde_json::to_vec(self).unwrap_or_default();
        text.resize(text.len() + (self.id % 600) as usize, b' ');
        text
    }

    pub fn decode(text: &[u8]) -> Option<Document> {
        serde_json::from_slice(text).ok()
    }
}

/// What was known when a request arrived.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    tick: u64,
    newest_serial: Option<u64>,
}

/// A lock was held at some time before `first_response`, and at some time after `last_request`.
struct Tenure {
    first_response: u64,
    last_request: u64,
}

pub struct Oracle {
    world: Arc<World>,
    /// Orders requests and responses.
    tick: u64,
    tenures: BTreeMap<String, Tenure>,
    /// The states that were acknowledged or read, by their parent.
    accepted: BTreeMap<Option<u64>, Document>,
    newest_serial: Option<u64>,
}

impl Oracle {
    pub fn new(world: &Arc<World>) -> Oracle {
        Oracle {
            world: world.clone(),
            tick: 0,
            tenures: BTreeMap::new(),
            accepted: BTreeMap::new(),
            newest_serial: None,
        }
    }

    pub fn lock_count(&self) -> u64 {
        self.tenures.len() as u64
    }

    pub fn state_count(&self) -> u64 {
        self.accepted.len() as u64
    }

    pub fn start(&mut self) -> Start {
        self.tick += 1;
        Start { tick: self.tick, newest_serial: self.newest_serial }
    }

    /// A request has succeeded as this lock's holder. Two locks overlap if each was held before the other.
    pub fn on_held(&mut self, id: &str, start: Start) {
        self.tick += 1;
        let own = self.tenures.entry(id.to_owned()).or_insert(Tenure { first_response: self.tick, last_request: 0 });
        own.last_request = own.last_request.max(start.tick);
        let (first_response, last_request) = (own.first_response, own.last_request);
        for (other, tenure) in self.tenures.iter().filter(|(other, _)| *other != id) {
            if first_response < tenure.last_request && tenure.first_response < last_request {
                self.world.violation(format!("the workspace had two holders: the locks {id} and {other}"));
            }
        }
    }

    /// The accepted states must form one chain. A second child has replaced a state that its writer never saw.
    pub fn on_accepted(&mut self, document: Document) {
        let sibling = *self.accepted.entry(document.parent).or_insert(document);
        if sibling != document {
            self.world.violation(format!("an update is lost: both {sibling:?} and {document:?} were accepted"));
        }
        self.newest_serial = self.newest_serial.max(Some(document.serial));
    }

    pub fn on_read(&mut self, host: usize, document: Option<Document>, start: Start) {
        let (serial, known) = (document.map(|document| document.serial), start.newest_serial);
        if serial < known {
            self.world.violation(format!("node {} returns serial {serial:?} after {known:?} was accepted", host + 1));
        }
        if let Some(document) = document {
            self.on_accepted(document);
        }
    }
}
