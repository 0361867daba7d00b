//! A deserializer that makes up a value of any stored type and records the names, positions and types that it is
//! asked for. Each run picks one variant per enum; [`samples`] runs until every variant has been picked.
//!
//! Paths do not contain the names of Rust types, because those are not stored.

use blixard::engine::state::rules::RULES_DISK_IMAGES;
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};
use std::collections::{BTreeMap, BTreeSet};

/// Valid as a name, an address and a network.
const TEXT: &str = "10.0.0.1";
/// A longer tuple is an array, whose elements share one path.
const TUPLE_LENGTH_MAX: usize = 8;

/// The encoding that is imitated.
#[derive(Debug, Clone)]
pub enum Mode {
    /// Added fields keep their defaults.
    Positional,
    /// Every field gets a value.
    Named,
    /// Only the added field at this path gets a value.
    OneAddedField(String),
}

/// The variant to pick for the enum at each path. The default is the first.
pub type Choices = BTreeMap<String, usize>;

/// The record of one run.
#[derive(Debug)]
pub struct Trace {
    mode: Mode,
    pub choices: Choices,
    /// `PATH TYPE` for each scalar; in the positional mode `PATH TYPE POSITIONS`.
    pub lines: Vec<String>,
    /// The paths of the fields that read nothing.
    pub added_fields: Vec<String>,
    /// The paths of the enums, with their numbers of variants.
    enums: Vec<(String, usize)>,
}

/// One value, with the variants that `choices` names.
pub fn sample<T: DeserializeOwned>(root: &str, mode: Mode, choices: Choices) -> (T, Trace) {
    let mut trace = Trace { mode, choices, lines: Vec::new(), added_fields: Vec::new(), enums: Vec::new() };
    let value = T::deserialize(Tracer { trace: &mut trace, path: root.to_owned(), positions: String::new() });
    (value.unwrap_or_else(|error| panic!("after {:?}: {error}", trace.lines.last())), trace)
}

/// Values that together have every variant of every enum in `T`.
pub fn samples<T: DeserializeOwned>(root: &str, mode: &Mode) -> Vec<(T, Trace)> {
    let (mut found, mut seen, mut pending) = (Vec::new(), BTreeSet::new(), vec![Choices::new()]);
    while let Some(choices) = pending.pop() {
        let (value, trace) = sample(root, mode.clone(), choices);
        for (path, count) in trace.enums.iter().filter(|(path, _)| seen.insert(path.clone())) {
            let with = |variant| trace.choices.clone().into_iter().chain([(path.clone(), variant)]).collect();
            pending.extend((1..*count).map(with));
        }
        found.push((value, trace));
    }
    found
}

struct Tracer<'t> {
    trace: &'t mut Trace,
    path: String,
    positions: String,
}

impl Tracer<'_> {
    fn child(&mut self, step: &str, position: Option<usize>) -> Tracer<'_> {
        let position = position.map(|position| format!("/{position}")).unwrap_or_default();
        Tracer {
            trace: self.trace,
            path: format!("{}{step}", self.path),
            positions: self.positions.clone() + &position,
        }
    }

    fn record(self, kind: &str) {
        self.trace.lines.push(match self.trace.mode {
            Mode::Named => format!("{} {kind}", self.path),
            _ => format!("{} {kind} {}", self.path, self.positions),
        });
    }

    fn is_in_added_field(&self) -> bool {
        let Mode::OneAddedField(field) = &self.trace.mode else { return false };
        self.path.strip_prefix(field).is_some_and(|rest| !rest.starts_with(|c: char| c == '_' || c.is_alphanumeric()))
    }

    fn elements<'de, V: Visitor<'de>>(self, steps: Vec<String>, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Elements { parent: self, steps: steps.into_iter(), position: 0 })
    }
}

macro_rules! scalars {
    ($($method:ident $kind:literal $visit:ident($($value:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.record($kind);
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    scalars! {
        deserialize_bool "bool" visit_bool(true);
        // The rules number is a u8, and a named state needs a valid one.
        deserialize_u8 "u8" visit_u8(RULES_DISK_IMAGES);
        deserialize_u16 "u16" visit_u16(u16::MAX);
        deserialize_u32 "u32" visit_u32(u32::MAX);
        deserialize_u64 "u64" visit_u64(u64::MAX);
        deserialize_u128 "u128" visit_u128(u128::MAX);
        deserialize_i32 "i32" visit_i32(i32::MIN);
        deserialize_i64 "i64" visit_i64(i64::MIN);
        deserialize_str "string" visit_str(TEXT);
        deserialize_string "string" visit_str(TEXT);
        deserialize_bytes "bytes" visit_bytes(&[0xff]);
        deserialize_byte_buf "bytes" visit_bytes(&[0xff]);
        deserialize_unit "unit" visit_unit();
    }

    serde::forward_to_deserialize_any! { i8 i16 i128 f32 f64 char unit_struct identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(de::Error::custom(format!("the type at {} is not one that stored formats use", self.path)))
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self.child("?", None))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _name: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.elements(vec!["[]".to_owned()], visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        let step = |index| if length > TUPLE_LENGTH_MAX { format!("[{length}]") } else { format!("({index})") };
        self.elements((0..length).map(step).collect(), visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(OneEntry { parent: self, is_done: false })
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.elements(fields.iter().map(|field| format!(".{field}")).collect(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(mut self, _: &str, variants: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.trace.enums.push((self.path.clone(), variants.len()));
        // The first variant tends to be the default, and an added field must differ from its default.
        let unchosen = if self.is_in_added_field() { variants.len() - 1 } else { 0 };
        let index = self.trace.choices.get(&self.path).copied().unwrap_or(unchosen);
        visitor.visit_enum(Variant { index, content: self.child(&format!("<{}>", variants[index]), Some(index)) })
    }

    fn is_human_readable(&self) -> bool {
        matches!(self.trace.mode, Mode::Named) || self.is_in_added_field()
    }
}

struct Elements<'t> {
    parent: Tracer<'t>,
    steps: std::vec::IntoIter<String>,
    position: usize,
}

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some(step) = self.steps.next() else { return Ok(None) };
        let lines_before = self.parent.trace.lines.len();
        let position = (!step.starts_with('[')).then_some(self.position);
        let value = seed.deserialize(self.parent.child(&step, position))?;
        if self.parent.trace.lines.len() > lines_before {
            self.position += 1;
        } else {
            self.parent.trace.added_fields.push(format!("{}{step}", self.parent.path));
        }
        Ok(Some(value))
    }
}

struct OneEntry<'t> {
    parent: Tracer<'t>,
    is_done: bool,
}

impl<'de> de::MapAccess<'de> for OneEntry<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        if std::mem::replace(&mut self.is_done, true) {
            return Ok(None);
        }
        seed.deserialize(self.parent.child("{key}", None)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(self.parent.child("{}", None))
    }
}

struct Variant<'t> {
    index: usize,
    content: Tracer<'t>,
}

impl<'de, 't> de::EnumAccess<'de> for Variant<'t> {
    type Error = Error;
    type Variant = Tracer<'t>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Tracer<'t>), Error> {
        Ok((seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.index as u64))?, self.content))
    }
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.record("unit");
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_tuple(self, length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value, Error> {
        de::Deserializer::deserialize_struct(self, "", fields, visitor)
    }
}
