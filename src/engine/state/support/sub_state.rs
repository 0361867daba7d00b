//! How a sub-state declares where its fields are stored.

use crate::StoredState;

/// Maps each field of a sub-state to its place in [`StoredState`]. It is invoked beside the sub-state, whose fields are
/// private, and does not compile if one is left out. A `derived` field is not stored: the function computes it from
/// the other fields.
macro_rules! stored_as {
    ($name:ident { $($field:ident: $($place:ident).+),+ $(,)? } $(derived { $($derived:ident: $derive:path),+ })?) => {
        impl $crate::support::sub_state::SubState for $name {
            fn take_from(stored: &mut $crate::StoredState) -> $name {
                let loaded = $name {
                    $($field: std::mem::take(&mut stored.$($place).+),)+
                    $($($derived: Default::default(),)+)?
                };
                $(let loaded = $name { $($derived: $derive(&loaded),)+ ..loaded };)?
                loaded
            }

            fn move_into(self, stored: &mut $crate::StoredState) {
                $(stored.$($place).+ = self.$field;)+
            }
        }
    };
}
pub(crate) use stored_as;

/// A sub-state whose fields are spread over [`StoredState`].
pub(crate) trait SubState {
    fn take_from(stored: &mut StoredState) -> Self;
    fn move_into(self, stored: &mut StoredState);
}
