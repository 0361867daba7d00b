//! Keyword enums: each variant is printed and parsed as one lowercase word.

/// Defines a keyword enum with `ALL`, `WORDS`, `Display` and a `FromStr` whose error lists the valid words.
macro_rules! words {
    (
        $(#[$doc:meta])*
        $name:ident: $kind:literal { $($(#[$variant_doc:meta])* $variant:ident = $word:literal),* $(,)? }
    ) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        pub enum $name { $($(#[$variant_doc])* $variant),* }

        impl $name {
            /// All variants.
            pub const ALL: &[$name] = &[$($name::$variant),*];
            /// The keywords, in the order of `ALL`.
            pub const WORDS: &[&str] = &[$($word),*];
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(match self { $($name::$variant => $word),* })
            }
        }

        impl std::str::FromStr for $name {
            type Err = blixard_text::Refusal;
            fn from_str(word: &str) -> Result<$name, blixard_text::Refusal> {
                match word {
                    $($word => Ok($name::$variant),)*
                    _ => Err(blixard_text::unknown($kind, word, $name::WORDS)),
                }
            }
        }
    };
}
pub(crate) use words;
