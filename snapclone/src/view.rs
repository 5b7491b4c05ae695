//! Chooses which version of an object is read when a repository is opened as of an earlier time. No
//! IO. See `docs/internals/s3.md`.

use crate::layout::{BLOCKS, REPOSITORY};
use crate::object::ObjectVersion;

/// A read-only view of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PastView {
    /// What was there at this time, in milliseconds since 1970 by the storage's clock.
    AsOf(u64),
    /// The oldest version of every object, deleted or not.
    Originals,
}

impl PastView {
    /// The part of an object's history (newest first) that is visible in this view. It begins with
    /// the version to read, and is empty if the object does not exist in the view.
    pub(crate) fn of(self, history: &[ObjectVersion]) -> &[ObjectVersion] {
        let start = match self {
            Self::AsOf(unix_ms) => history.iter().position(|v| v.stored_unix_ms <= unix_ms),
            Self::Originals => history.iter().rposition(|v| !v.is_delete_marker),
        };
        start.filter(|at| !history[*at].is_delete_marker).map_or(&[], |at| &history[at..])
    }
}

/// Whether a reader may use the object's oldest version if the view has none. This is needed
/// because renewing a lock or copying a folder can change an object's date. It is safe for these
/// objects, because they never change, and their existence does not imply that a backup exists.
pub(crate) fn is_timeless(key: &str) -> bool {
    key == REPOSITORY || key.starts_with(BLOCKS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object::created_version;

    #[test]
    fn a_view_sees_one_version_of_an_object_that_was_overwritten_deleted_and_created_again() {
        let history = [60, 50, 40, 30, 20, 10].map(|stored_unix_ms| ObjectVersion {
            key: "a".to_owned(),
            id: None,
            bytes: 1,
            stored_unix_ms,
            is_delete_marker: [10, 40].contains(&stored_unix_ms),
        });
        let seen = |view: PastView| view.of(&history).first().map(|v| v.stored_unix_ms);
        assert_eq!(
            [9, 19, 20, 39, 40, 59, 99].map(|time| seen(PastView::AsOf(time))),
            [None, None, Some(20), Some(30), None, Some(50), Some(60)]
        );
        assert_eq!(seen(PastView::Originals), Some(20));
        let winner = |time| created_version(PastView::AsOf(time).of(&history));
        assert_eq!([39, 40, 99].map(winner), [Some(&history[4]), None, Some(&history[1])]);
    }
}
