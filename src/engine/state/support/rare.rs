//! A group of fields that most objects leave at their defaults, and that then takes only a pointer's space.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::ops::{Deref, DerefMut};

/// It compares and is stored as `T`.
#[derive(Debug, Clone, Default)]
pub struct Rare<T>(Option<Box<T>>);

pub trait SharedDefault: Default + 'static {
    fn shared_default() -> &'static Self;
}

macro_rules! shared_default {
    ($type:ty) => {
        impl $crate::support::rare::SharedDefault for $type {
            fn shared_default() -> &'static $type {
                static DEFAULT: std::sync::LazyLock<$type> = std::sync::LazyLock::new(<$type>::default);
                &DEFAULT
            }
        }
    };
}
pub(crate) use shared_default;

impl<T: SharedDefault> Deref for Rare<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::shared_default())
    }
}

impl<T: SharedDefault> DerefMut for Rare<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.get_or_insert_default()
    }
}

impl<T: SharedDefault + PartialEq> PartialEq for Rare<T> {
    fn eq(&self, other: &Rare<T>) -> bool {
        let are_both_default = self.0.is_none() && other.0.is_none();
        are_both_default || **self == **other
    }
}

impl<T: SharedDefault + Eq> Eq for Rare<T> {}

impl<T: SharedDefault + Serialize> Serialize for Rare<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::serialize(self, serializer)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Rare<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Rare<T>, D::Error> {
        Ok(Rare(Some(Box::deserialize(deserializer)?)))
    }
}
