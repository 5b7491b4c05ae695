//! What policies select and keep, for backups and for mirrors. No IO.

use ogee_proto::mds as m;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How many backups or snapshots each rule keeps. One may satisfy several rules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Keep {
    /// The newest ones.
    pub last: u32,
    /// One of each of so many hours that have one.
    pub hourly: u32,
    /// Likewise for days.
    pub daily: u32,
    /// Likewise for weeks.
    pub weekly: u32,
    /// Likewise for months.
    pub monthly: u32,
    /// Likewise for years.
    pub yearly: u32,
}

/// A volume must meet every condition. An empty filter selects all volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeFilter {
    /// It is in or below one of these.
    pub folders: Vec<String>,
    /// It has all of these.
    pub labels: BTreeMap<String, String>,
    /// It belongs to this tenant; empty means any.
    pub tenant: String,
    /// It has none of these.
    pub except_labels: BTreeMap<String, String>,
}

/// Converts a type to the message of the same name, and back.
macro_rules! like_message {
    ($name:ident: $($field:ident),+) => {
        #[doc(hidden)]
        impl From<m::$name> for $name {
            fn from(m::$name { $($field),+ }: m::$name) -> Self {
                Self { $($field),+ }
            }
        }

        #[doc(hidden)]
        impl From<$name> for m::$name {
            fn from($name { $($field),+ }: $name) -> Self {
                Self { $($field),+ }
            }
        }
    };
}

like_message!(Keep: last, hourly, daily, weekly, monthly, yearly);
like_message!(VolumeFilter: folders, labels, tenant, except_labels);
