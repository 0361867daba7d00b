//! A front end for rmp-serde's decoder that reads each container as the kind that its type asks for.
//!
//! rmp-serde accepts every kind of value for every type, so the compiler generates its whole decoder once per struct,
//! list and set of field names. For the state machine's types, that takes minutes. This reads what rmp-serde writes
//! `with_struct_map` and `with_human_readable`, and leaves numbers, bytes and skipped values to it.

use rmp::Marker;
use rmp_serde::decode::Error;
use serde::de::{self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor};

/// Far more nesting than any stored value has. It keeps damaged input from overflowing the stack.
const DEPTH_MAX: u8 = 128;

/// Decodes one value, and returns it with the bytes that follow it.
pub fn take_from_bytes<'de, T: de::Deserialize<'de>>(input: &'de [u8]) -> Result<(T, &'de [u8]), Error> {
    let mut decoder = Decoder { input, depth: 0 };
    Ok((T::deserialize(&mut decoder)?, decoder.input))
}

struct Decoder<'de> {
    input: &'de [u8],
    depth: u8,
}

impl<'de> Decoder<'de> {
    fn skip_if(&mut self, marker: Marker) -> bool {
        self.input.strip_prefix(&[marker.to_u8()]).map(|rest| self.input = rest).is_some()
    }

    fn string(&mut self) -> Result<&'de str, Error> {
        let length = rmp::decode::read_str_len(&mut self.input)?;
        let bytes = self.input.split_off(..length as usize).ok_or(Error::LengthMismatch(length))?;
        Ok(str::from_utf8(bytes)?)
    }

    fn array(&mut self) -> Result<Items<'_, 'de>, Error> {
        let length = rmp::decode::read_array_len(&mut self.input)?;
        self.enter(length)
    }

    fn map(&mut self) -> Result<Items<'_, 'de>, Error> {
        let length = rmp::decode::read_map_len(&mut self.input)?;
        self.enter(length)
    }

    /// A variant is a map from its name to its contents, or only its name.
    fn variant(&mut self) -> Result<Items<'_, 'de>, Error> {
        let has_contents = self.skip_if(Marker::FixMap(1));
        self.enter(has_contents.into())
    }

    fn enter(&mut self, length: u32) -> Result<Items<'_, 'de>, Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error::DepthLimitExceeded);
        }
        self.depth += 1;
        Ok(Items { decoder: self, left: length })
    }
}

/// The unread items of an array, a map or a variant. It gives no size hint: see [`crate::no_size_hints`].
struct Items<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    left: u32,
}

impl<'de> Items<'_, 'de> {
    fn next(&mut self) -> Option<&mut Decoder<'de>> {
        self.left = self.left.checked_sub(1)?;
        Some(self.decoder)
    }

    fn contents(&mut self) -> Result<&mut Decoder<'de>, Error> {
        self.next().ok_or_else(|| de::Error::custom("a variant lacks its contents"))
    }

    fn leave(self) -> Result<(), Error> {
        self.decoder.depth -= 1;
        if self.left == 0 { Ok(()) } else { Err(de::Error::custom(format_args!("{} items too many", self.left))) }
    }
}

macro_rules! containers {
    ($($method:ident($($unused:ty),*) => $open:ident, $visit:ident;)*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $unused,)* visitor: V) -> Result<V::Value, Error> {
            let mut items = self.$open()?;
            let value = visitor.$visit(&mut items)?;
            items.leave()?;
            Ok(value)
        }
    )*};
}

macro_rules! forward_to_rmp_serde {
    ($($method:ident($($name:ident)?))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($name: &'static str,)? visitor: V) -> Result<V::Value, Error> {
            rmp_serde::Deserializer::new(&mut self.input).with_human_readable().$method($($name,)? visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    containers! {
        deserialize_seq() => array, visit_seq;
        deserialize_tuple(usize) => array, visit_seq;
        deserialize_tuple_struct(&str, usize) => array, visit_seq;
        deserialize_map() => map, visit_map;
        deserialize_struct(&str, &[&str]) => map, visit_map;
        deserialize_enum(&str, &[&str]) => variant, visit_enum;
    }

    forward_to_rmp_serde! {
        deserialize_any() deserialize_ignored_any() deserialize_bool() deserialize_char()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128() deserialize_f32()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128() deserialize_f64()
        deserialize_bytes() deserialize_byte_buf() deserialize_unit() deserialize_unit_struct(name)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_borrowed_str(self.string()?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.string()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.skip_if(Marker::Null) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }
}

impl<'de> SeqAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(decoder) = self.next() else { return Ok(None) };
        Ok(Some(seed.deserialize(decoder)?))
    }
}

impl<'de> MapAccess<'de> for Items<'_, 'de> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.decoder)
    }
}

impl<'de> EnumAccess<'de> for &mut Items<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(&mut *self.decoder)?, self))
    }
}

impl<'de> VariantAccess<'de> for &mut Items<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.contents()?)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.contents()?.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.contents()?.deserialize_map(visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    enum Value {
        Unit,
        Scalars((i64, u128, bool, char, (), [u8; 3], IpAddr)),
        Tuple(Newtype, Pair, Empty),
        Struct { text: Option<String>, bytes: bytes::Bytes },
        List(Vec<Value>),
        Map(BTreeMap<(u8, String), Value>),
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Newtype(u64);

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Pair(u8, Vec<u8>);

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Empty;

    fn values() -> impl Strategy<Value = Value> {
        let leaves = prop_oneof![
            Just(Value::Unit),
            any::<(i64, u128, bool, char, (), [u8; 3], IpAddr)>().prop_map(Value::Scalars),
            any::<(u64, u8, Vec<u8>)>().prop_map(|(a, b, c)| Value::Tuple(Newtype(a), Pair(b, c), Empty)),
            any::<(Option<String>, Vec<u8>)>().prop_map(|(text, bytes)| Value::Struct { text, bytes: bytes.into() }),
        ];
        leaves.prop_recursive(2, 40, 20, |inner| {
            let maps = btree_map(any::<(u8, String)>(), inner.clone(), 0..20);
            prop_oneof![vec(inner, 0..20).prop_map(Value::List), maps.prop_map(Value::Map)]
        })
    }

    fn encode(value: &impl Serialize) -> Vec<u8> {
        let mut bytes = Vec::new();
        value.serialize(&mut rmp_serde::Serializer::new(&mut bytes).with_struct_map().with_human_readable()).unwrap();
        bytes
    }

    proptest! {
        #[test]
        fn reads_what_rmp_serde_writes(value in values(), cut: prop::sample::Index) {
            let bytes = encode(&value);
            prop_assert_eq!(take_from_bytes(&bytes).unwrap(), (value, &[][..]));
            prop_assert!(take_from_bytes::<Value>(&bytes[..cut.index(bytes.len())]).is_err());
        }

        #[test]
        fn damage_is_rejected_or_read_as_by_rmp_serde(value in values(), at: prop::sample::Index, byte: u8) {
            let mut bytes = encode(&value);
            *at.get_mut(&mut bytes) = byte;
            if let Ok((ours, _)) = take_from_bytes::<Value>(&bytes) {
                let theirs = Value::deserialize(&mut rmp_serde::Deserializer::new(&bytes[..]).with_human_readable());
                prop_assert_eq!(ours, theirs.unwrap());
            }
        }
    }

    #[test]
    fn surplus_items_and_deep_nesting_are_rejected() {
        take_from_bytes::<(u8, u8)>(&encode(&(1, 2, 3))).unwrap_err();
        let deep = (0..DEPTH_MAX).fold(Value::Unit, |inner, _| Value::List(vec![inner]));
        assert!(matches!(take_from_bytes::<Value>(&encode(&deep)), Err(Error::DepthLimitExceeded)));
    }
}
