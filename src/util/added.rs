//! Serde support for fields that were added after the positional storage formats were frozen.
//!
//! Entry formats 15 and 16 and state format 22 are postcard, which identifies fields by position. Later formats are
//! MessagePack with named fields. The same types are read from both, so a field that is added to a type of the old
//! formats must take no position in them:
//!
//! ```text
//! #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
//! pub cdrom: Option<String>,
//! ```
//!
//! The two encodings are told apart by serde's `is_human_readable`, which is true for the named one.

use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::Error};

/// True if the field can be left out. Leaving it out keeps the bytes, and so the hashes, of older values unchanged.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Writes a field that does not have its default value.
///
/// # Errors
/// The encoding is positional and would lose the value.
pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        value.serialize(serializer)
    } else {
        Err(S::Error::custom("an added field cannot be stored in a positional format"))
    }
}

/// Reads the field from the named encoding. In the positional one it consumes no input.
///
/// # Errors
/// The stored value is not a `T`.
pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
    if deserializer.is_human_readable() { T::deserialize(deserializer) } else { Ok(T::default()) }
}

#[cfg(test)]
mod tests {
    use crate::added;
    use serde::{Deserialize, Serialize};

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Grown {
        first: u8,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        later: Option<u8>,
        last: u8,
    }

    #[test]
    fn an_added_field_takes_no_position() {
        let old = Grown { first: 1, later: None, last: 2 };
        assert_eq!(postcard::to_stdvec(&old).unwrap(), [1, 2]);
        assert_eq!(postcard::from_bytes::<Grown>(&[1, 2]).unwrap(), old);
    }

    #[test]
    fn a_positional_encoding_never_drops_a_value() {
        postcard::to_stdvec(&Grown { first: 1, later: Some(3), last: 2 }).unwrap_err();
    }
}
