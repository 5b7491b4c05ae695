//! Checks that stay on in release builds. A failed one stops one replica, not the process.

/// An invariant of the fast path was violated. This means either a bug in Ogee or a change in
/// openraft's behaviour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("broken invariant: {0}")]
pub(crate) struct BrokenInvariant(pub(crate) &'static str);

pub(crate) fn check(holds: bool, rule: &'static str) -> Result<(), BrokenInvariant> {
    if holds { Ok(()) } else { Err(BrokenInvariant(rule)) }
}
