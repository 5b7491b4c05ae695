"""Volumes, snapshots and clones of an Ogee cluster. See docs/guide/sdk.md.

Sizes, offsets and lengths are in bytes, and in whole sectors. A volume is "folder/name", "id:12"
or a VolumeInfo. A snapshot is "VOLUME@name" or a SnapshotInfo. The objects select by id.

Calls release the GIL while they wait, and threads may share handles. A change that Ctrl-C
interrupts may still take effect. Handles do not survive a fork: connect again in the child.
`ogee.aio` has the same calls for asyncio.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Self

from . import _results
from ._calls import VolumeProperties, _native, _Path, _select
from ._clients import BlockingCalls, ClientCalls
from ._results import *
from ._types import AlreadyExistsError, Error, Extent, NotFoundError

if TYPE_CHECKING:
    from typing_extensions import Buffer

__all__ = ["AlreadyExistsError", "Client", "Error", "Extent", "NotFoundError", "Volume"]
__all__ += _results.__all__


async def _block(call: Any) -> Any:
    return call.wait()


def _extents(native: Any) -> Iterator[Extent]:
    return map(Extent._make, iter(lambda: native.next().wait(), None))


class Volume(VolumeProperties):
    """An open volume or snapshot, from Client.open(). A write is durable when it returns."""

    def read(self, length: int, offset: int) -> bytes:
        """Reads exactly so many bytes. The arguments are in the order of os.pread()."""
        data: bytes = self._native.read(length, offset).wait()
        return data

    def readinto(self, buffer: Buffer, offset: int) -> None:
        """Fills any contiguous, writable buffer."""
        self._native.read_into(memoryview(buffer).cast("B"), offset).wait()

    def write(self, data: Buffer, offset: int) -> None:
        """Writes all of any contiguous buffer. After an error, a part may have been written."""
        self._native.write(memoryview(data).cast("B"), offset).wait()

    def discard(self, *, offset: int, length: int) -> None:
        """Makes a range read as zeros, and frees its space."""
        self._native.discard(offset, length).wait()

    def resize(self, size_bytes: int) -> None:
        """Grows the volume. The new part is usable at once."""
        self._native.resize(size_bytes).wait()

    def flush(self) -> None:
        """Waits for writes that were interrupted or timed out. Completed ones need no flush."""
        self._native.flush().wait()

    def allocated(self) -> Iterator[Extent]:
        """The ranges that hold data, in ascending order. All others read as zeros."""
        return _extents(self._native.allocated())

    def changes_since(self, snapshot: str | SnapshotInfo) -> Iterator[Extent]:
        """The ranges that differ from an earlier snapshot; all, if the two cannot be compared."""
        return _extents(self._native.changes_since(_select(snapshot)).wait())

    def close(self) -> None:
        """Waits for the writes in flight, and lets others write. It may be repeated."""
        self._native.close().wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Client(BlockingCalls):
    """A connection. Without `mds` ("host:port,...") it finds the cluster as `ogee` does.

    Without `io_timeout` (seconds), IO waits for lost replicas and for space.
    To open volumes during their lazy restores, name snapclone's configuration in `repo_config`
    or OGEE_REPO_CONFIG.
    `keys` maps names to the keys of encrypted volumes. Others come from `key_dir` or from
    `key_command`, which have the same defaults as for `ogee`.
    """

    def __init__(
        self, mds: str | None = None, *, dev_dir: _Path = None, tls_dir: _Path = None,
        io_timeout: float | None = None, repo_config: _Path = None, keys: Mapping[str, str] = {},
        key_dir: _Path = None, key_command: str | None = None,
    ) -> None:
        call = _native.connect(
            mds, dev_dir, tls_dir, io_timeout, repo_config or None, list(keys.items()), key_dir,
            key_command,
        )
        self._adopt(call.wait())

    def _adopt(self, native: Any) -> Self:
        self._calls = ClientCalls(native, _block)
        self._volumes: weakref.WeakSet[Volume] = weakref.WeakSet()
        return self

    def with_key(self, name: str, text: str) -> Client:
        """A second client on this connection, which alone has one more key. Close each."""
        return Client.__new__(Client)._adopt(self._calls._connected().with_key(name, text))

    def open(
        self, what: str | VolumeInfo | SnapshotInfo, *, write: bool = False, force: bool = False
    ) -> Volume:
        """Opens a volume or snapshot. A volume has one writer; `force` takes it from another."""
        volume = Volume(self._calls._connected().open(_select(what), write, force).wait())
        self._volumes.add(volume)
        return volume

    def close(self) -> None:
        """Closes the client and all its volumes."""
        self._calls._native = None
        with ExitStack() as each:
            for volume in list(self._volumes):
                each.callback(volume.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
