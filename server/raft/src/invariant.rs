//! Checks that stay on in release builds. A failed one stops one replica, not the process.

/// A rule of the fast path does not hold. This is a bug of ours, or openraft has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("broken invariant: {0}")]
pub(crate) struct BrokenInvariant(pub(crate) &'static str);

pub(crate) fn check(holds: bool, rule: &'static str) -> Result<(), BrokenInvariant> {
    if holds { Ok(()) } else { Err(BrokenInvariant(rule)) }
}
