"""Volumes, snapshots and clones of an Ogee cluster. See docs/guide/sdk.md.

Sizes, offsets and lengths are in bytes, and in whole sectors. A volume is "folder/name", "id:12"
or a VolumeInfo. A snapshot is "VOLUME@name" or a SnapshotInfo. The objects select by id.

Calls release the GIL while they wait, and threads may share handles. A change that Ctrl-C
interrupts may still take effect. Handles do not survive a fork: connect again in the child.
"""

from __future__ import annotations

import errno
import json
import operator
import os
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, fields
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple, Self

if TYPE_CHECKING:
    from typing_extensions import Buffer

_native: Any = import_module("._ogee", __name__)


class Error(OSError):
    """A failed call. `kind` is a stable word, such as "attached" or "out-of-range"."""

    kind: str


class NotFoundError(Error, FileNotFoundError):
    """The volume, snapshot or pool does not exist."""


class AlreadyExistsError(Error, FileExistsError):
    """The name is taken."""


_ERRNO = {
    "not-found": errno.ENOENT, "already-exists": errno.EEXIST, "invalid-argument": errno.EINVAL,
    "misaligned": errno.EINVAL, "out-of-range": errno.ERANGE, "attached": errno.EBUSY,
    "in-use": errno.EBUSY, "denied": errno.EACCES, "read-only": errno.EROFS,
    "fenced": errno.ESTALE, "closed": errno.EBADF, "forked": errno.EBADF, "limit": errno.EDQUOT,
    "no-space": errno.ENOSPC, "timed-out": errno.ETIMEDOUT, "unavailable": errno.EHOSTUNREACH,
    "outdated": errno.EHOSTUNREACH, "needs-key": errno.ENOKEY,
}
_CLASSES: dict[str, type[Error]] = {
    "not-found": NotFoundError, "already-exists": AlreadyExistsError,
}


def _error(kind: str, message: str) -> Error:
    error = _CLASSES.get(kind, Error)(_ERRNO.get(kind, errno.EIO), message)
    error.kind = kind
    return error


@dataclass(frozen=True)
class _Info:
    @classmethod
    def _of(cls, values: dict[str, Any]) -> Self:
        return cls(**{field.name: values[field.name] for field in fields(cls)})


@dataclass(frozen=True)
class VolumeInfo(_Info):
    """A volume at the time of the call. `parent` is what a clone shares data with, or empty.

    An `owner` has a "kind" ("vm", "claim" or "mapping"), an "id" and a "name". A `migration` has
    its destination in "to". The `origin` of a restored volume has a "disk_id" and a "backup".
    """

    id: int
    disk_id: str
    origin: dict[str, str] | None
    path: str
    size_bytes: int
    sector_bytes: int
    key: str | None
    key_fingerprint: str | None
    pool: str
    tenant: str
    hosts: list[str]
    owner: dict[str, str] | None
    migration: dict[str, Any] | None
    labels: dict[str, str]
    limits: dict[str, dict[str, int]]
    created_unix_ms: int
    snapshots: int
    parent: str
    parent_volume_id: int | None
    parent_snapshot_id: int | None
    attached: bool
    attached_by: str
    client_gone: bool
    flatten_done: int
    flatten_total: int


@dataclass(frozen=True)
class SnapshotInfo(_Info):
    """A snapshot. If it has outlived its volume, `deleted_volume` is that one's last path."""

    id: int
    disk_id: str
    name: str
    volume: str
    volume_id: int
    deleted_volume: str | None
    size_bytes: int
    labels: dict[str, str]
    created_unix_ms: int
    clones: int
    shared: bool
    group: int | None


@dataclass(frozen=True)
class PoolInfo(_Info):
    """A pool. `available_bytes` is the most that volumes can still write, after replication."""

    name: str
    replicas: int
    capacity_bytes: int
    free_bytes: int
    available_bytes: int


@dataclass(frozen=True)
class TrashItem(_Info):
    """What can be restored. `kind` is "volume", "snapshot" or "before-rollback"."""

    id: int
    kind: str
    volume: str
    snapshot: str | None
    size_bytes: int
    until_unix_ms: int


class Extent(NamedTuple):
    """A range of a volume, possibly of many GiB. With `is_zero` there is no need to read it."""

    offset: int
    length: int
    is_zero: bool


def _select(what: str | VolumeInfo | SnapshotInfo) -> str:
    if isinstance(what, SnapshotInfo):
        return f"id:{what.volume_id}@id:{what.id}"
    return f"id:{what.id}" if isinstance(what, VolumeInfo) else what


class Volume:
    """An open volume or snapshot, from Client.open(). A write is durable when it returns."""

    def __init__(self, native: Any) -> None:
        self._native = native

    @property
    def size_bytes(self) -> int:
        return int(self._native.size_bytes())

    @property
    def sector_bytes(self) -> int:
        """The unit of IO: 512 or 4096."""
        return int(self._native.sector_bytes())

    def read(self, length: int, offset: int) -> bytes:
        """Reads exactly so many bytes. The arguments are in the order of os.pread()."""
        buffer = bytearray(operator.index(length))
        self.readinto(buffer, offset)
        return bytes(buffer)

    def readinto(self, buffer: Buffer, offset: int) -> None:
        """Fills any contiguous, writable buffer."""
        with memoryview(buffer).cast("B") as view:
            self._native.read_into(view, offset)

    def write(self, data: Buffer, offset: int) -> None:
        """Writes all of any contiguous buffer. After an error, a part may have been written."""
        with memoryview(data).cast("B") as view:
            self._native.write(view, offset)

    def discard(self, *, offset: int, length: int) -> None:
        """Makes a range read as zeros, and frees its space."""
        self._native.discard(offset, length)

    def resize(self, size_bytes: int) -> None:
        """Grows the volume. The new part is usable at once."""
        self._native.resize(size_bytes)

    def flush(self) -> None:
        """Waits for writes that were interrupted or timed out. Completed ones need no flush."""
        self._native.flush()

    def allocated(self) -> Iterator[Extent]:
        """The ranges that hold data, in ascending order. All others read as zeros."""
        return map(Extent._make, iter(self._native.allocated().next, None))

    def changes_since(self, snapshot: str | SnapshotInfo) -> Iterator[Extent]:
        """The ranges that differ from an earlier snapshot; all, if the two cannot be compared."""
        return map(Extent._make, iter(self._native.changes_since(_select(snapshot)).next, None))

    def close(self) -> None:
        """Waits for the writes in flight, and lets others write. It may be repeated."""
        self._native.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Client:
    """A connection. Without `mds` ("host:port,...") it finds the cluster as `ogee` does.

    Without `io_timeout` (seconds), IO waits for lost replicas and for space.
    To open volumes during their lazy restores, name snapclone's configuration in `repo_config`
    or OGEE_REPO_CONFIG.
    `keys` maps names to the keys of encrypted volumes. Others are found as `ogee` finds them.
    """

    def __init__(
        self, mds: str | None = None, *, dev_dir: str | os.PathLike[str] | None = None,
        tls_dir: str | os.PathLike[str] | None = None, io_timeout: float | None = None,
        repo_config: str | os.PathLike[str] | None = None, keys: Mapping[str, str] = {},
    ) -> None:
        repo_config = repo_config or os.environ.get("OGEE_REPO_CONFIG") or None
        given = list(keys.items())
        self._native = _native.Client(mds, dev_dir, tls_dir, io_timeout, repo_config, given)
        self._volumes: weakref.WeakSet[Volume] = weakref.WeakSet()

    def _connected(self) -> Any:
        if (native := self._native) is None:
            raise _error("closed", "the client is closed")
        return native

    def _call(self, name: str, *arguments: Any) -> Any:
        return json.loads(getattr(self._connected(), name)(*map(_select, arguments)))

    def open(
        self, what: str | VolumeInfo | SnapshotInfo, *, write: bool = False, force: bool = False
    ) -> Volume:
        """Opens a volume or snapshot. A volume has one writer; `force` takes it from another."""
        volume = Volume(self._connected().open(_select(what), write, force))
        self._volumes.add(volume)
        return volume

    def create_volume(
        self, path: str, size_bytes: int, *, pool: str = "default", encrypt: str | None = None,
        sector_bytes: int = 512, labels: Mapping[str, str] = {}, exist_ok: bool = False,
    ) -> VolumeInfo:
        """Creates a volume of zeros. `exist_ok` accepts only one with these very properties.

        `encrypt` names the key that opens it.
        """
        options = pool, sector_bytes, encrypt, dict(labels), exist_ok
        return VolumeInfo._of(self._call("create_volume", path, size_bytes, *options))

    def rekey_volume(
        self, volume: str | VolumeInfo, key: str, *, permanently: bool = False
    ) -> VolumeInfo:
        """Changes the key that opens an encrypted volume. This rewrites no data."""
        return VolumeInfo._of(self._call("rekey_volume", volume, key, permanently))

    def clone_volume(
        self, source: str | VolumeInfo | SnapshotInfo, path: str, *, size_bytes: int | None = None,
        labels: Mapping[str, str] = {}, exist_ok: bool = False,
    ) -> VolumeInfo:
        """Clones without copying. `exist_ok` accepts only such a clone of this source."""
        options = size_bytes, dict(labels), exist_ok
        return VolumeInfo._of(self._call("clone_volume", source, path, *options))

    def volume(self, volume: str | VolumeInfo) -> VolumeInfo:
        """Looks up a volume."""
        return VolumeInfo._of(self._call("volume", volume))

    def list_volumes(self, folder: str = "", *, labels: Mapping[str, str] = {}) -> list[VolumeInfo]:
        """The volumes anywhere below a folder that have all these labels."""
        return list(map(VolumeInfo._of, self._call("list_volumes", folder, dict(labels))))

    def resize_volume(self, volume: str | VolumeInfo, size_bytes: int) -> VolumeInfo:
        """Grows a volume. Its writer sees that a moment later; see Volume.resize()."""
        return VolumeInfo._of(self._call("resize_volume", volume, size_bytes))

    def rename_volume(self, volume: str | VolumeInfo, path: str) -> VolumeInfo:
        """Renames a volume. Open handles are not affected."""
        return VolumeInfo._of(self._call("rename_volume", volume, path))

    def flatten(self, volume: str | VolumeInfo) -> VolumeInfo:
        """Starts to make a clone independent. That has ended when `flatten_total` is 0."""
        return VolumeInfo._of(self._call("flatten", volume))

    def set_limits(self, volume: str | VolumeInfo, **limits: dict[str, int]) -> VolumeInfo:
        """Changes rate limits, such as iops={"rate": 500}. A rate of 0 lifts one."""
        return VolumeInfo._of(self._call("set_limits", volume, json.dumps(limits)))

    def set_labels(
        self, what: str | VolumeInfo | SnapshotInfo, labels: Mapping[str, str | None]
    ) -> None:
        """Sets these labels, and removes those whose value is None."""
        kept = {key: value for key, value in labels.items() if value is not None}
        self._call("set_labels", what, kept, list(labels))

    def detach_volume(self, volume: str | VolumeInfo, *, force: bool = False) -> None:
        """Takes a volume from a writer that is gone, or with `force` from any."""
        self._call("detach_volume", volume, force)

    def delete_volume(
        self, volume: str | VolumeInfo, *, permanently: bool = False, force: bool = False,
        with_snapshots: bool = False,
    ) -> None:
        """Moves a volume to the trash. Its clones and, by default, its snapshots stay."""
        self._call("delete_volume", volume, permanently, force, with_snapshots)

    def create_snapshot(
        self, volume: str | VolumeInfo, name: str, *, exist_ok: bool = False
    ) -> SnapshotInfo:
        """Takes a snapshot with every write that has completed."""
        call = "ensure_snapshot" if exist_ok else "create_snapshot"
        return SnapshotInfo._of(self._call(call, volume, name))

    def create_snapshot_group(
        self, volumes: Iterable[str | VolumeInfo], name: str
    ) -> list[SnapshotInfo]:
        """Takes snapshots of several volumes at one moment: all or none."""
        if isinstance(volumes, str):
            raise TypeError(f"volumes must be a list, such as [{volumes!r}]")
        names = [f"{_select(volume)}@{name}" for volume in volumes]
        return list(map(SnapshotInfo._of, self._call("create_snapshot_group", names)))

    def snapshot(self, snapshot: str | SnapshotInfo) -> SnapshotInfo:
        """Looks up a snapshot."""
        return SnapshotInfo._of(self._call("snapshot", snapshot))

    def snapshots(self, volume: str | VolumeInfo) -> list[SnapshotInfo]:
        """The snapshots of a volume, oldest first."""
        return list(map(SnapshotInfo._of, self._call("snapshots", volume)))

    def list_snapshots(self, *, labels: Mapping[str, str] = {}) -> list[SnapshotInfo]:
        """The snapshots with these labels, of all volumes, also deleted ones."""
        return list(map(SnapshotInfo._of, self._call("list_snapshots", dict(labels))))

    def delete_snapshot(self, snapshot: str | SnapshotInfo, *, permanently: bool = False) -> None:
        """Moves a snapshot to the trash. Its clones keep their data."""
        self._call("delete_snapshot", snapshot, permanently)

    def rollback(
        self, *snapshots: str | SnapshotInfo, force: bool = False, whole_group: bool = False
    ) -> list[VolumeInfo]:
        """Rolls all these volumes back, or none. What they held goes to the trash."""
        done = self._call("rollback", list(map(_select, snapshots)), force, whole_group)
        return [VolumeInfo._of(each["volume"]) for each in done]

    def trash(self) -> list[TrashItem]:
        """What is in the trash, oldest first."""
        return list(map(TrashItem._of, self._call("trash")))

    def start_restore(
        self, repository: str, backup: str, volume: str | VolumeInfo, *, lazy: bool = False,
        replace: bool = False, pool: str = "", throttle: int = 0,
    ) -> int:
        """Queues a restore as a task of snapclone, and returns the task's id.

        `backup` is an id, or a volume for its newest backup. A `lazy` volume is usable at once.
        `replace` restores an existing volume in place. `throttle` is in bytes per second.
        """
        options = lazy, replace, pool, throttle
        return int(self._call("start_restore", repository, backup, volume, *options))

    def wait_for_restore(self, task: int) -> VolumeInfo:
        """Waits until the volume of a restore is usable."""
        return VolumeInfo._of(self._call("wait_for_restore", task))

    def cancel_task(self, task: int) -> None:
        """Asks a task to stop and to undo its work. It may still complete."""
        self._call("cancel_task", task)

    def restore_from_trash(self, item: TrashItem, new_name: str | None = None) -> str:
        """Brings an item back, and returns its name."""
        return str(self._call("restore_from_trash", item.kind, item.id, new_name))

    def purge_from_trash(self, item: TrashItem) -> None:
        """Deletes an item for good."""
        self._call("purge_from_trash", item.kind, item.id)

    def pools(self) -> list[PoolInfo]:
        """The pools, with their capacity."""
        return list(map(PoolInfo._of, self._call("pools")))

    def close(self) -> None:
        """Closes the client and all its volumes."""
        self._native = None
        with ExitStack() as each:
            for volume in list(self._volumes):
                each.callback(volume.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
