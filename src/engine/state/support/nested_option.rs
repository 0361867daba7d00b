//! Serde support for a stored `Option<Option<T>>`.
//!
//! MessagePack writes both `None` and `Some(None)` as nil. Wrapping the inner value in a tuple keeps them apart, and
//! leaves the positional encoding unchanged.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(crate) fn serialize<T: Serialize, S: Serializer>(value: &Option<T>, serializer: S) -> Result<S::Ok, S::Error> {
    value.as_ref().map(|inner| (inner,)).serialize(serializer)
}

pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Ok(Option::<(T,)>::deserialize(deserializer)?.map(|(inner,)| inner))
}
