//! The stored form of entries and states: one byte that names the format, then the value.
//!
//! | Format | Encoding |
//! |---|---|
//! | entries 15 and 16, state 22 | postcard, positional; frozen |
//! | entries 17 and later, state 23 | MessagePack with named fields and variants |
//!
//! An entry is written in the oldest format that has its commands, and a state in the oldest one that has its rules. A
//! cluster that is upgraded node by node therefore writes only formats that all its nodes can read. Both encodings are
//! canonical: equal values give equal bytes.

use crate::rules::{RULES_POSITIONAL, RULES_SAFE_DEFAULTS};
use crate::{Command, Entry, Job, State};
use blixard_util::msgpack;
use blixard_util::mutants::{Mutant, injected};
use blixard_util::no_size_hints::NoSizeHints;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::io::{self, BufWriter, Write};

/// The newest entry format, which is also the highest rules number that this release supports.
pub const ENTRY_FORMAT: u8 = RULES_SAFE_DEFAULTS;
/// The oldest entry format that is read.
pub const ENTRY_FORMAT_MIN: u8 = 15;
/// The newest state format.
pub const STATE_FORMAT: u8 = 23;
/// The oldest state format that is read, and the only positional one.
pub const STATE_FORMAT_MIN: u8 = 22;

/// The initial buffer size for an entry: few need more.
const ENTRY_BYTES_TYPICAL: usize = 256;
/// Large enough to spare most dynamic calls, and small enough to allocate for each entry.
const WRITE_BUFFER_BYTES: usize = 1_024;
const HASH_BYTES: usize = 32;

/// Why stored bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Written by a release with another format.
    #[error("it has format {found}, and this blixard knows format {known}")]
    UnknownFormat {
        found: u8,
        /// The newest format that is supported.
        known: u8,
    },
    /// Written under the rules of a newer release.
    #[error("it has rules {found}, and this blixard knows rules {known}")]
    UnknownRules {
        found: u8,
        /// The highest supported rules number.
        known: u8,
    },
    /// The bytes changed after they were written.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Positional,
    Named,
}

impl Encoding {
    fn of_entry(format: u8) -> Encoding {
        if format <= RULES_POSITIONAL { Encoding::Positional } else { Encoding::Named }
    }

    fn of_state(format: u8) -> Encoding {
        if format == STATE_FORMAT_MIN { Encoding::Positional } else { Encoding::Named }
    }

    /// Serde emits its code for the whole state once per type of writer, so there is only one.
    fn write(self, value: &impl Serialize, into: &mut dyn Write) -> io::Result<()> {
        let mut buffered = BufWriter::with_capacity(WRITE_BUFFER_BYTES, into);
        match self {
            Encoding::Positional => postcard::to_io(value, &mut buffered).map(drop).map_err(io::Error::other)?,
            Encoding::Named => {
                let mut serializer = rmp_serde::Serializer::new(&mut buffered).with_struct_map().with_human_readable();
                value.serialize(&mut serializer).map_err(io::Error::other)?;
            }
        }
        // Unlike a flush, this does not end a block of a compressor.
        buffered.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
    }

    fn append(self, mut bytes: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
        // Writing to a Vec fails only for an added field in a positional format, which `Command::since` and the
        // rules prevent. The empty result decodes as damaged, so nothing is lost silently.
        let written = self.write(value, &mut bytes);
        debug_assert!(written.is_ok(), "{written:?}");
        written.map(|()| bytes).unwrap_or_default()
    }

    fn read<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, DecodeError> {
        let decoded = match self {
            Encoding::Positional => {
                let mut deserializer = postcard::Deserializer::from_bytes(bytes);
                let value = T::deserialize(NoSizeHints(&mut deserializer));
                value.and_then(|value| Ok((value, deserializer.finalize()?))).map_err(|error| error.to_string())
            }
            Encoding::Named => msgpack::take_from_bytes(bytes).map_err(|error| error.to_string()),
        };
        match decoded.map_err(DecodeError::Damaged)? {
            (value, []) => Ok(value),
            (_, trailing) => Err(DecodeError::Damaged(format!("{} trailing bytes", trailing.len()))),
        }
    }
}

impl Command {
    /// The canonical bytes of the command. They stay the same in later releases, so their hash can be stored.
    pub(crate) fn canonical_bytes(&self) -> Vec<u8> {
        Encoding::of_entry(self.since()).append(Vec::new(), self)
    }
}

impl Entry {
    /// The bytes for the log.
    pub fn encode(&self) -> Vec<u8> {
        let format = self.format();
        let mut bytes = Vec::with_capacity(ENTRY_BYTES_TYPICAL);
        bytes.push(format);
        Encoding::of_entry(format).append(bytes, self)
    }

    /// The oldest format that has all its commands.
    pub fn format(&self) -> u8 {
        self.commands.iter().map(Command::since).max().unwrap_or(ENTRY_FORMAT_MIN)
    }

    /// Reverses [`Entry::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Entry, DecodeError> {
        Entry::decode_upto(bytes, ENTRY_FORMAT)
    }

    /// Like [`Entry::decode`], for a node that supports no format after `newest`.
    pub fn decode_upto(bytes: &[u8], newest: u8) -> Result<Entry, DecodeError> {
        let (format, body) = split_format(bytes)?;
        Entry::check_format(format, newest)?;
        Encoding::of_entry(format).read(body)
    }

    /// Checks the first byte of an entry for a node that supports the rules up to `newest`.
    pub fn check_format(format: u8, newest: u8) -> Result<(), DecodeError> {
        check_format(format, ENTRY_FORMAT_MIN, newest)
    }
}

impl Job {
    /// The form in which the archive keeps an evicted job.
    pub fn encode(&self) -> Vec<u8> {
        Encoding::Named.append(Vec::new(), self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Job, DecodeError> {
        Encoding::Named.read(bytes)
    }

    /// The form in which a member sends evicted jobs to a worker.
    pub fn encode_all(jobs: &[Job]) -> Vec<u8> {
        Encoding::Named.append(Vec::new(), &jobs)
    }

    pub fn decode_all(bytes: &[u8]) -> Result<Vec<Job>, DecodeError> {
        Encoding::Named.read(bytes)
    }
}

impl State {
    /// The format in which this state is stored.
    pub fn format(&self) -> u8 {
        state_format(self.rules().number())
    }

    /// Checks the first byte of a state for a node that supports the rules up to `newest`.
    pub fn check_format(format: u8, newest: u8) -> Result<(), DecodeError> {
        check_format(format, STATE_FORMAT_MIN, state_format(newest))
    }

    /// Checks that a node that supports the rules up to `newest` can use this state.
    pub fn check_rules_upto(&self, newest: u8) -> Result<(), DecodeError> {
        check_rules(self.rules().number(), newest)
    }

    /// The bytes for a snapshot: the format, the SHA-256 of the body, and the body.
    pub fn encode(&self) -> Vec<u8> {
        let mut whole = self.clone();
        if injected(Mutant::SnapshotPart) {
            whole.idempotency_keys = crate::IdempotencyKeys::default();
        }
        let format = self.format();
        let mut bytes = Encoding::of_state(format).append(vec![format; 1 + HASH_BYTES], &whole);
        if let Some((head, body)) = bytes.split_at_mut_checked(1 + HASH_BYTES)
            && let Some((_format, hash)) = head.split_first_mut()
        {
            hash.copy_from_slice(&Sha256::digest(body));
        }
        bytes
    }

    /// Reverses [`State::encode`].
    pub fn decode(bytes: &[u8]) -> Result<State, DecodeError> {
        let (format, rest) = split_format(bytes)?;
        State::check_format(format, ENTRY_FORMAT)?;
        match rest.split_first_chunk::<HASH_BYTES>() {
            Some((hash, body)) if Sha256::digest(body).as_slice() == hash => State::read_body(format, body),
            Some(_) => Err(DecodeError::Damaged("its hash does not match".to_owned())),
            None => Err(DecodeError::Damaged("it is too short".to_owned())),
        }
    }

    /// The rules of an encoded state, at a fraction of the cost of [`State::decode`]. The hash is not checked.
    pub fn decode_rules(bytes: &[u8]) -> Result<u8, DecodeError> {
        let (format, rest) = split_format(bytes)?;
        State::check_format(format, ENTRY_FORMAT)?;
        match Encoding::of_state(format) {
            Encoding::Positional => Ok(RULES_POSITIONAL),
            named => named.read::<RulesOnly>(rest.get(HASH_BYTES..).unwrap_or_default()).map(|only| only.rules),
        }
    }

    /// Writes the state in [`State::format`], without the format byte and the hash.
    pub fn write_body(&self, into: &mut dyn Write) -> io::Result<()> {
        Encoding::of_state(self.format()).write(self, into)
    }

    /// Reverses [`State::write_body`].
    ///
    /// # Errors
    /// The format or the rules are unknown, or the bytes are damaged.
    pub fn read_body(format: u8, body: &[u8]) -> Result<State, DecodeError> {
        State::check_format(format, ENTRY_FORMAT)?;
        let encoding = Encoding::of_state(format);
        let decoded = encoding.read::<State>(body);
        // Newer rules may have added variants, which must not be reported as damage.
        if decoded.is_err()
            && encoding == Encoding::Named
            && let Ok(RulesOnly { rules }) = encoding.read(body)
        {
            check_rules(rules, ENTRY_FORMAT)?;
        }
        let mut state = decoded?;
        // The named encoding skips unknown fields, so a state with newer rules would lose data silently.
        state.check_rules_upto(ENTRY_FORMAT)?;
        state.jobs.intern_owner_names();
        Ok(state)
    }

    /// SHA-256 over everything but [`State::seq`]. It is equal on nodes that made the same decisions, and an entry that
    /// is not admitted leaves it unchanged. It costs as much as a snapshot.
    pub fn hash(&self) -> [u8; 32] {
        let mut decided = self.clone();
        decided.seq = 0;
        let format = self.format();
        Sha256::digest(Encoding::of_state(format).append(vec![format], &decided)).into()
    }
}

/// The one field that can be read from a named state of any release.
#[derive(Deserialize)]
struct RulesOnly {
    rules: u8,
}

fn state_format(rules: u8) -> u8 {
    if rules <= RULES_POSITIONAL { STATE_FORMAT_MIN } else { STATE_FORMAT }
}

fn check_rules(found: u8, known: u8) -> Result<(), DecodeError> {
    if found <= known { Ok(()) } else { Err(DecodeError::UnknownRules { found, known }) }
}

fn split_format(bytes: &[u8]) -> Result<(u8, &[u8]), DecodeError> {
    let (format, rest) = bytes.split_first().ok_or_else(|| DecodeError::Damaged("it is empty".to_owned()))?;
    Ok((*format, rest))
}

fn check_format(found: u8, oldest: u8, newest: u8) -> Result<(), DecodeError> {
    if (oldest..=newest).contains(&found) { Ok(()) } else { Err(DecodeError::UnknownFormat { found, known: newest }) }
}
