//! Metadata contexts: matches queries for `handshake.rs` and maps extents for `execute.rs`.
//!
//! An export's first context is `base:allocation`; the others are `qemu:dirty-bitmap:SNAPSHOT`, the
//! name that backup tools know (QEMU's `docs/interop/nbd.rst`). In those, bit 0 means that the range
//! may differ from the snapshot, and the other bits are 0. Invariants: no IO; a context has the same
//! id on all connections to a server; adjacent extents with equal flags are merged.

use crate::handshake::ExportInfo;
use crate::limits::NBD_CHANGED_CONTEXTS_MAX;
use crate::wire::{self, STATE_CHANGED, STATE_HOLE, STATE_ZERO};
use ogee_client::{Extent, ExtentKind};

const _: () = assert!(NBD_CHANGED_CONTEXTS_MAX < u64::BITS as usize);

/// A set of contexts of one export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Contexts(u64);

impl Contexts {
    /// `base:allocation` alone.
    pub const ALLOCATION: Self = Self(1);

    /// Whether the set is empty.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Adds a context: 0 is `base:allocation`, and `i` is the export's context `i - 1`.
    #[must_use]
    pub const fn with(self, context: usize) -> Self {
        Self(self.0 | 1 << context)
    }

    /// The contexts in order.
    pub fn iter(self) -> impl Iterator<Item = usize> {
        (0..=NBD_CHANGED_CONTEXTS_MAX).filter(move |context| self.0 >> context & 1 == 1)
    }
}

/// The context's id on the wire.
pub(crate) fn id(context: usize) -> u32 {
    wire::BASE_ALLOCATION_ID
        + u32::try_from(context).expect("contexts are bounded by NBD_CHANGED_CONTEXTS_MAX")
}

fn names(export: &ExportInfo) -> impl Iterator<Item = (usize, &str)> {
    let changed = export.contexts.iter().take(NBD_CHANGED_CONTEXTS_MAX).map(String::as_str);
    std::iter::once(wire::BASE_ALLOCATION).chain(changed).enumerate()
}

/// Matches LIST_META_CONTEXT queries by name, or by prefix if the query ends in a colon. An empty
/// list matches all contexts.
pub(crate) fn listed<'a>(
    export: &'a ExportInfo,
    queries: &'a [&str],
) -> impl Iterator<Item = (usize, &'a str)> {
    let is_meant = |name: &str, query: &str| {
        query == name || (query.ends_with(':') && name.starts_with(query))
    };
    names(export).filter(move |(_, name)| {
        queries.is_empty() || queries.iter().any(|query| is_meant(name, query))
    })
}

/// Matches SET_META_CONTEXT queries by exact name.
pub(crate) fn chosen<'a>(
    export: &'a ExportInfo,
    queries: &'a [&str],
) -> impl Iterator<Item = (usize, &'a str)> {
    names(export).filter(move |(_, name)| queries.contains(name))
}

/// A run of bytes and its flags in a context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatusExtent {
    /// Length in bytes, never 0.
    pub len: u64,
    /// Context-specific flags.
    pub flags: u32,
}

/// The block status of a range in one context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContextExtents {
    /// The context's id.
    pub id: u32,
    /// Extents from the request's offset on; at least one.
    pub extents: Vec<StatusExtent>,
}

/// Appends a device's extents to `reported`, merging neighbours with equal flags.
pub(crate) fn append_extents(context: usize, reported: &mut Vec<StatusExtent>, extents: &[Extent]) {
    for extent in extents.iter().filter(|extent| extent.len > 0) {
        let flags = match (context, extent.kind) {
            (0, ExtentKind::Data) => 0,
            (0, ExtentKind::Zero | ExtentKind::Hole) => STATE_HOLE | STATE_ZERO,
            _ if extent.changed => STATE_CHANGED,
            _ => 0,
        };
        match reported.last_mut().filter(|last| last.flags == flags) {
            Some(last) => last.len += extent.len,
            None => reported.push(StatusExtent { len: extent.len, flags }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_alike_in_a_context_is_reported_as_one() {
        let extent = |len, kind, changed| Extent { len, kind, changed };
        let data = ExtentKind::Data;
        let zero = ExtentKind::Zero;
        let hole = ExtentKind::Hole;
        let all = [
            extent(1, data, true),
            extent(2, zero, true),
            extent(3, hole, false),
            extent(4, data, false),
        ];
        let reported = |context| {
            let mut reported = vec![];
            all.iter().for_each(|extent| {
                append_extents(context, &mut reported, std::slice::from_ref(extent))
            });
            reported.into_iter().map(|e| (e.len, e.flags)).collect::<Vec<_>>()
        };
        assert_eq!(reported(0), [(1, 0), (5, 3), (4, 0)]);
        assert_eq!(reported(1), [(3, 1), (7, 0)]);
    }
}
