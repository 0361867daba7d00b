//! Macros that declare the structs of an attribute table, so that each field is written once.

/// Declares a struct and its `Default`. Each field is `pub name: Type = default,`.
macro_rules! spec_struct {
    (
        $(#[$meta:meta])*
        pub struct $name:ident { $($(#[$field_meta:meta])* pub $field:ident: $type:ty = $default:expr,)* }
    ) => {
        $(#[$meta])*
        pub struct $name { $($(#[$field_meta])* pub $field: $type,)* }

        impl Default for $name {
            fn default() -> $name {
                $name { $($field: $default,)* }
            }
        }

        #[cfg(test)]
        impl $name {
            /// Lets a test find the fields that no row of the table sets.
            pub(crate) fn fields_at_default(&self) -> Vec<&'static str> {
                let default = $name::default();
                let fields = [$((stringify!($field), self.$field == default.$field),)*];
                fields.into_iter().filter(|(_, is_default)| *is_default).map(|(name, _)| name).collect()
            }
        }
    };
}
pub(crate) use spec_struct;

/// Declares a spec as [`spec_struct`] does, and the struct of changes to it. A field that ends in `=> Change` is also a
/// field of the changes, with that type, in the same order and with the same serde attributes. Fields after the `..`
/// follow those.
macro_rules! spec_and_changes {
    (
        $(#[$meta:meta])*
        pub struct $name:ident {
            $($(#[$field_meta:meta])* pub $field:ident: $type:ty = $default:expr $(=> $change:ty)?,)*
        }

        $(#[$changes_meta:meta])*
        pub struct $changes:ident { .. $(, $(#[$own_meta:meta])* pub $own:ident: $own_type:ty)* $(,)? }
    ) => {
        $crate::attr_table::spec_struct! {
            $(#[$meta])*
            pub struct $name { $($(#[$field_meta])* pub $field: $type = $default,)* }
        }
        $crate::attr_table::spec_and_changes! {
            @filter [$(#[$changes_meta])* pub struct $changes] [] $([$(#[$field_meta])* pub $field] [$($change)?])*
            $([$(#[$own_meta])* pub $own] [$own_type])*
        }
    };
    // The arguments of @filter: the struct's head, the fields kept so far, then `[field] [type]` for each other field.
    (@filter $head:tt [$($kept:tt)*] [$($field:tt)*] [$change:ty] $($rest:tt)*) => {
        $crate::attr_table::spec_and_changes! {
            @filter $head [$($kept)* $($field)*: $change = Default::default(),] $($rest)*
        }
    };
    (@filter $head:tt $kept:tt $field:tt [] $($rest:tt)*) => {
        $crate::attr_table::spec_and_changes! { @filter $head $kept $($rest)* }
    };
    (@filter [$($head:tt)*] [$($kept:tt)*]) => {
        $crate::attr_table::spec_struct! { $($head)* { $($kept)* } }
    };
}
pub(crate) use spec_and_changes;

/// The storage of an attribute whose field `set` replaces with the given value.
macro_rules! settable {
    ($spec:ident, $changes:ident, $field:ident, $syntax:expr) => {
        $crate::attr_table::Storage::<$spec, $changes>::Settable {
            spec: $crate::attr_table::bind!($spec, $field, $syntax),
            change: $crate::attr_table::bind!($changes, $field, $crate::attr_table::Given($syntax)),
            apply: |spec, changes| {
                if let Some(new) = &changes.$field {
                    spec.$field.clone_from(new);
                }
            },
        }
    };
}
pub(crate) use settable;
