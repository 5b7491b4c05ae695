//! The words that users see for the enums of the control protocol, in text, JSON and metrics.
//!
//! Every enum begins with `PREFIX_UNSPECIFIED`, and its other values have the same prefix. From the
//! rest `build.rs` makes the word: `COPYSET_STATE_AT_RISK` is "at-risk". A value from a newer peer
//! reads as `Unspecified`, whose word is "unknown". Code must never treat that value as meaning
//! that all is well.

use crate::mds;
use serde::{Serialize, Serializer};
use std::fmt;

macro_rules! words {
    ($name:ident: $($variant:ident = $word:literal),+) => {
        impl mds::$name {
            /// All values but `Unspecified`.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// The word that users see.
            pub const fn as_str(self) -> &'static str {
                match self {
                    Self::Unspecified => "unknown",
                    $(Self::$variant => $word),+
                }
            }

            /// The value with this word, if there is one.
            pub fn parse(word: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|value| value.as_str() == word)
            }

            /// Reads an item of a repeated field, whose getter would skip unknown values.
            pub fn from_wire(number: i32) -> Self {
                Self::try_from(number).unwrap_or_default()
            }
        }

        impl fmt::Display for mds::$name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl Serialize for mds::$name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/words.rs"));

#[cfg(test)]
mod tests {
    use crate::mds::{CopysetState, ServiceTask, TaskState};

    #[test]
    fn a_word_is_the_name_without_its_prefix() {
        let words: Vec<_> = CopysetState::ALL.iter().map(ToString::to_string).collect();
        assert_eq!(words, ["ok", "degraded", "at-risk", "full", "unknown", "stopped"]);
        assert_eq!(CopysetState::parse("at-risk"), Some(CopysetState::AtRisk));
    }

    #[test]
    fn a_value_from_a_newer_peer_is_unknown() {
        let task = ServiceTask { state: 99, ..ServiceTask::default() };
        assert_eq!(task.state().as_str(), "unknown");
        assert!(task.state().is_open(), "nobody may conclude that it has ended");
        assert_eq!(TaskState::parse("unknown"), None);
    }
}
