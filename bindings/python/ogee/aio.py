"""The calls of `ogee` for asyncio, with the same arguments, results and errors.

Any number of calls may be in flight, and none takes a thread. Handles belong to no event loop.
A write copies its data when it starts to run. Overlapping writes take effect in that order.

If you cancel
- a read, its buffer is untouched, and yours again;
- a write, it continues. Later overlapping writes, flush() and close() wait for it, but reads do not;
- open(), the volume is closed again a moment later;
- any other change, it may still take effect.

Close each writer. The collection of an open one stops the loop for up to 5 s.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Self

from ._calls import VolumeProperties, _native, _Path, _select
from ._clients import ClientCalls
from ._results import SnapshotInfo, VolumeInfo
from ._types import Extent, _error

if TYPE_CHECKING:
    from typing_extensions import Buffer

__all__ = ["Client", "Volume", "connect"]


class _Dispatcher:
    """Wakes the calls of one loop. The loop's reader keeps it alive, until that loop is closed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.wakeups = _native.Wakeups()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.wakeups.fileno(), self._wake)

    def _wake(self) -> None:
        for tag in self.wakeups.take():
            if (woken := self.waiting.get(tag)) and not woken.done():
                woken.set_result(None)


# By the id of the loop, which is not used again while its dispatcher holds it.
_dispatchers: weakref.WeakValueDictionary[int, _Dispatcher] = weakref.WeakValueDictionary()


async def _wait(call: Any) -> Any:
    loop = asyncio.get_running_loop()
    if (dispatcher := _dispatchers.get(id(loop))) is None:
        dispatcher = _dispatchers[id(loop)] = _Dispatcher(loop)
    # A late wakeup for an earlier call with this tag only costs a poll.
    tag = id(call)
    try:
        # The task itself takes the result, so no cancellation can come between the two.
        while (result := call.poll(dispatcher.wakeups, tag)) is None:
            woken = dispatcher.waiting[tag] = loop.create_future()
            await woken
        return result[0]
    finally:
        dispatcher.waiting.pop(tag, None)
        call.cancel()


class _Extents(AsyncIterator[Extent]):
    """Continues after an error or a cancellation. A generator would end, and so hide changes."""

    def __init__(self, native: Any) -> None:
        self._native = native

    async def __anext__(self) -> Extent:
        if (extent := await _wait(self._native.next())) is None:
            raise StopAsyncIteration
        return Extent._make(extent)


class Volume(VolumeProperties):
    """An open volume or snapshot, from Client.open(). A write is durable when it returns."""

    async def read(self, length: int, offset: int) -> bytes:
        """Reads exactly so many bytes. The arguments are in the order of os.pread()."""
        data: bytes = await _wait(self._native.read(length, offset))
        return data

    async def readinto(self, buffer: Buffer, offset: int) -> None:
        """Fills any contiguous, writable buffer."""
        await _wait(self._native.read_into(memoryview(buffer).cast("B"), offset))

    async def write(self, data: Buffer, offset: int) -> None:
        """Writes all of any contiguous buffer. After an error, a part may have been written."""
        await _wait(self._native.write(memoryview(data).cast("B"), offset))

    async def discard(self, *, offset: int, length: int) -> None:
        """Makes a range read as zeros, and frees its space."""
        await _wait(self._native.discard(offset, length))

    async def resize(self, size_bytes: int) -> None:
        """Grows the volume. The new part is usable at once."""
        await _wait(self._native.resize(size_bytes))

    async def flush(self) -> None:
        """Waits for writes that were cancelled or timed out. Completed ones need no flush."""
        await _wait(self._native.flush())

    def allocated(self) -> AsyncIterator[Extent]:
        """The ranges that hold data, in ascending order. All others read as zeros."""
        return _Extents(self._native.allocated())

    async def changes_since(self, snapshot: str | SnapshotInfo) -> AsyncIterator[Extent]:
        """The ranges that differ from an earlier snapshot; all, if the two cannot be compared."""
        return _Extents(await _wait(self._native.changes_since(_select(snapshot))))

    async def close(self) -> None:
        """Waits for the writes in flight, and lets others write. It may be repeated."""
        await _wait(self._native.close())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Client(ClientCalls):
    """A connection, from connect()."""

    def __init__(self, native: Any) -> None:
        if not isinstance(native, _native.Client):
            raise TypeError("make a client with: await ogee.aio.connect()")
        super().__init__(native, _wait)
        self._volumes: weakref.WeakSet[Volume] = weakref.WeakSet()

    def with_key(self, name: str, text: str) -> Client:
        """A second client on this connection, which alone has one more key. Close each."""
        return Client(self._connected().with_key(name, text))

    async def open(
        self, what: str | VolumeInfo | SnapshotInfo, *, write: bool = False, force: bool = False
    ) -> Volume:
        """Opens a volume or snapshot. A volume has one writer; `force` takes it from another."""
        volume = Volume(await _wait(self._connected().open(_select(what), write, force)))
        if self._native is None:
            await volume.close()
            raise _error("closed", "the client was closed meanwhile")
        self._volumes.add(volume)
        return volume

    async def close(self) -> None:
        """Closes the client and all its volumes."""
        self._native = None
        async with AsyncExitStack() as each:
            for volume in list(self._volumes):
                each.push_async_callback(volume.close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def connect(
    mds: str | None = None, *, dev_dir: _Path = None, tls_dir: _Path = None,
    io_timeout: float | None = None, repo_config: _Path = None, keys: Mapping[str, str] = {},
    key_dir: _Path = None, key_command: str | None = None,
) -> Client:
    """Connects to a cluster. The arguments are those of ogee.Client."""
    call = _native.connect(
        mds, dev_dir, tls_dir, io_timeout, repo_config or None, list(keys.items()), key_dir,
        key_command,
    )
    return Client(await _wait(call))
