"""Errors, and the extents of a volume. The results of management calls are in `_results.py`."""

from __future__ import annotations

import errno
from typing import NamedTuple


class Error(OSError):
    """A failed call. `kind` is a stable word, such as "attached" or "out-of-range"."""

    kind: str


class NotFoundError(Error, FileNotFoundError):
    """The volume, snapshot or pool does not exist."""


class AlreadyExistsError(Error, FileExistsError):
    """The name is taken."""


# The native part reads these three too.
_EIO = errno.EIO
_ERRNO = {
    "not-found": errno.ENOENT, "already-exists": errno.EEXIST, "invalid-argument": errno.EINVAL,
    "misaligned": errno.EINVAL, "out-of-range": errno.ERANGE, "attached": errno.EBUSY,
    "in-use": errno.EBUSY, "denied": errno.EACCES, "read-only": errno.EROFS,
    "fenced": errno.ESTALE, "closed": errno.EBADF, "forked": errno.EBADF, "limit": errno.EDQUOT,
    "no-space": errno.ENOSPC, "timed-out": errno.ETIMEDOUT, "unavailable": errno.EHOSTUNREACH,
    "outdated": errno.EHOSTUNREACH, "needs-key": errno.ENOKEY,
    "needs-confirmation": errno.ECANCELED,
}
_CLASSES: dict[str, type[Error]] = {
    "not-found": NotFoundError, "already-exists": AlreadyExistsError,
}


def _error(kind: str, message: str) -> Error:
    error = _CLASSES.get(kind, Error)(_ERRNO.get(kind, _EIO), message)
    error.kind = kind
    return error


class Extent(NamedTuple):
    """A range of a volume, possibly of many GiB. With `is_zero` there is no need to read it."""

    offset: int
    length: int
    is_zero: bool
