//! Deserializes a view from `key value` lines, or from a row of a `list` file.
//!
//! The field's type decides how a value is read: `yes` for a flag, `2G` for a number, `a,b` for a list, and `-` for
//! none.

use blixard_text::{size, yes_no};
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use std::collections::BTreeMap;

pub use serde::de::value::Error;

/// The lists that have a line per item, because an item may contain commas.
const REPEATED_FIELDS: [&str; 2] = ["warnings", "broken"];

/// Reads a file such as `me` or `status`.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, Error> {
    let mut fields: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for line in text.lines() {
        let (key, value) = line.split_once(' ').unwrap_or((line, ""));
        fields.entry(field_name(key)).or_default().extend(present(value));
    }
    let values = fields.iter().map(|(name, values)| {
        if REPEATED_FIELDS.contains(&name.as_str()) {
            return (name.as_str(), Text::Repeated(values));
        }
        (name.as_str(), values.first().copied().map_or(Text::Absent, Text::One))
    });
    T::deserialize(MapDeserializer::new(values))
}

/// The first line of a table. Columns are found by name, because other releases have other columns.
#[derive(Debug, Clone)]
pub struct Heading(Vec<String>);

impl Heading {
    /// Takes the names of the columns.
    pub fn parse(line: &str) -> Heading {
        Heading(line.split_ascii_whitespace().map(field_name).collect())
    }

    /// Reads a further line of the table. Only its last cell may contain spaces.
    pub fn row<T: DeserializeOwned>(&self, line: &str) -> Result<T, Error> {
        T::deserialize(MapDeserializer::new(self.cells(line).into_iter()))
    }

    fn cells<'t>(&'t self, mut line: &'t str) -> Vec<(&'t str, Text<'t>)> {
        let mut cells = Vec::with_capacity(self.0.len());
        for (index, name) in self.0.iter().enumerate() {
            let is_last = index + 1 == self.0.len();
            let (cell, rest) = if is_last { (line, "") } else { line.split_once(' ').unwrap_or((line, "")) };
            cells.extend(present(cell).map(|cell| (name.as_str(), Text::One(cell))));
            line = rest.trim_ascii_start();
        }
        cells
    }
}

fn field_name(key: &str) -> String {
    if key == "warning" { "warnings".to_owned() } else { key.replace('-', "_") }
}

fn present(value: &str) -> Option<&str> {
    if matches!(value, "" | "-") { None } else { Some(value) }
}

/// The value of one key.
#[derive(Clone, Copy)]
enum Text<'t> {
    Absent,
    One(&'t str),
    Repeated(&'t [&'t str]),
}

impl<'t> Text<'t> {
    fn as_str(self) -> &'t str {
        match self {
            Text::Absent => "",
            Text::One(text) => text,
            Text::Repeated(texts) => texts.first().copied().unwrap_or_default(),
        }
    }

    fn number(self) -> Result<u64, Error> {
        // Where `json` has the number of a VM, `status` may have its path.
        let text = self.as_str().trim_start_matches("vms/");
        text.parse().or_else(|_| size::parse(text)).map_err(Error::custom)
    }
}

impl<'de> IntoDeserializer<'de> for Text<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! deserialize_numbers {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.visit_u64(self.number()?)
        })*
    };
}

impl<'de> Deserializer<'de> for Text<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Text::Absent => visitor.visit_none(),
            _ => visitor.visit_str(self.as_str()),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Text::Absent => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.as_str())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(yes_no::parse(self.as_str()).map_err(Error::custom)?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(self.as_str().parse().map_err(Error::custom)?)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = match self {
            Text::Absent => Vec::new(),
            Text::One(text) => text.split(',').collect(),
            Text::Repeated(texts) => texts.to_vec(),
        };
        visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Text::One)))
    }

    deserialize_numbers!(deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);

    serde::forward_to_deserialize_any! {
        i8 i16 i32 i64 f32 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct map struct enum
        identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::{JobRow, JobState, Me, NodeLocal, Role};

    #[test]
    fn values_get_the_types_of_their_fields() {
        let me: Me = parse("user 1e3\nrole admin\nwithin vms/1,vms/20\ncluster -\nquorum no\nlater x\n").unwrap();
        assert_eq!((&*me.user, me.role, me.within), ("1e3", Role::Admin, vec![1, 20]));
        assert_eq!((me.cluster, me.quorum, me.seq), (None, Some(false), None));
        assert!(parse::<Me>("seq many\n").is_err());
    }

    #[test]
    fn a_key_may_have_several_lines() {
        let local: NodeLocal = parse("warning a, b\nmissing c\nwarning d\nmissing e\nhistory-bytes 2K\nx\n").unwrap();
        assert_eq!(local.warnings, ["a, b", "d"]);
        assert_eq!(local.history_bytes, Some(2048));
        assert_eq!(local.other, [("missing".to_owned(), Some("c".to_owned())), ("x".to_owned(), None)].into());
    }

    #[test]
    fn a_row_may_have_later_columns_and_states() {
        let job: JobRow = Heading::parse("id  later  state  node  command").row("7   x  parked  -  echo  a").unwrap();
        assert_eq!((job.id, job.node, &*job.command), (7, None, "echo  a"));
        assert_eq!(job.state, JobState::Other("parked".to_owned()));
    }
}
