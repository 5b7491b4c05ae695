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
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, fields
from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self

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
    A `mirror_role` is "primary", "demoted" or "standby". `moving_to` is a pool.
    """

    id: int
    disk_id: str
    origin: dict[str, str | None] | None
    path: str
    size_bytes: int
    sector_bytes: int
    key: str | None
    key_fingerprint: str | None
    pool: str
    moving_to: str | None
    move_task: int | None
    mirror_role: str | None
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
    nvme_export: int | None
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
    nvme_export: int | None
    group: int | None


@dataclass(frozen=True)
class PoolInfo(_Info):
    """A pool. `available_bytes` is the most that volumes can still write, after replication."""

    name: str
    replicas: int
    failures_survived: int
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


@dataclass(frozen=True)
class MovePlan(_Info):
    """What a move would do. Bytes are estimates, without replicas.

    A clone stops sharing up to `shared_bytes` with its `parent`. Its own `clones` stay behind.
    """

    from_pool: str
    to_pool: str
    snapshots: int
    copy_bytes: int
    room_bytes: int
    parent: str
    shared_bytes: int
    clones: int


@dataclass(frozen=True)
class TaskProgress(_Info):
    """How far a move or a restore is. Its last `state` is "done", "failed" or "cancelled"."""

    state: str
    done_bytes: int
    total_bytes: int
    waits_for: str


@dataclass(frozen=True)
class PeerInfo(_Info):
    """Another cluster. Its `state` is "invited", "joining", "paired" or "unpaired"."""

    name: str
    cluster: str
    state: str
    addresses: list[str]
    advertised: list[str]
    fingerprint: str
    reachable: bool
    error: str


@dataclass(frozen=True)
class MirrorPolicy(_Info):
    """Which volumes a peer may pull, every 10 to 86,400 seconds.

    A `filter` has any of "folders", "labels", "tenant" and "except_labels"; {} selects all.
    `volumes` are further ids. With `together`, all share one consistency point, as the disks of
    a VM always do. With `flatten_clones`, the peer cannot read what clones were made from.
    """

    name: str
    peer: str
    filter: dict[str, Any] | None = None
    volumes: Sequence[int] = ()
    interval_seconds: int = 60
    together: bool = False
    flatten_clones: bool = False
    selected: int = 0


@dataclass(frozen=True)
class StandbySettings(_Info):
    """What this site does with the volumes of a peer. See Client.set_standby()."""

    peer: str
    folder: str
    pool: str
    keep: dict[str, int]
    bandwidth: int
    paused: bool


@dataclass(frozen=True)
class MirrorInfo(_Info):
    """A mirrored volume. The standby has all writes that are older than `lag_ms`.

    docs/guide/mirroring.md explains the words of `role` and `state`.
    """

    volume: str
    volume_id: int
    disk_id: str
    peer: str
    policy: str
    group: str
    role: str
    peer_role: str
    state: str
    detail: str
    interval_seconds: int
    as_of_unix_ms: int | None
    lag_ms: int | None
    snapshot: str | None
    last_round: dict[str, int] | None


@dataclass(frozen=True)
class NvmePath(_Info):
    """One gateway of an export. `address` is an IP address. The `owner` does a volume's IO."""

    gateway: str
    address: str
    port: int
    up: bool
    owner: bool


@dataclass(frozen=True)
class NvmeHost(_Info):
    """A host that may connect to an export. `connected_to` has names of gateways."""

    nqn: str
    chap: bool
    connected: bool
    connected_to: list[str]


@dataclass(frozen=True)
class NvmeExportInfo(_Info):
    """An export over NVMe/TCP. No other export ever has its `nqn`, or its namespace's `uuid`.

    It is `serving` if IO is possible, and the gateways know the last change.
    """

    id: int
    nqn: str
    uuid: str
    volume: str
    volume_id: int
    snapshot: str | None
    snapshot_id: int | None
    size_bytes: int
    read_only: bool
    shared: bool
    serving: bool
    problem: str
    owner: str | None
    paths: list[NvmePath]
    hosts: list[NvmeHost]
    created_unix_ms: int

    @classmethod
    def _of(cls, values: dict[str, Any]) -> Self:
        paths = list(map(NvmePath._of, values["paths"]))
        hosts = list(map(NvmeHost._of, values["hosts"]))
        return super()._of(values | {"paths": paths, "hosts": hosts})


@dataclass(frozen=True, repr=False)
class NvmeConnection(_Info):
    """The `command` for a root shell on a host, and the CHAP secrets in it. repr() hides them."""

    host: str
    command: str
    secret: str | None
    controller_secret: str | None


@dataclass(frozen=True)
class NvmeGatewayInfo(_Info):
    """A host daemon that serves NVMe/TCP. It does the IO of `owned` of its `exports`."""

    id: int
    name: str
    address: str
    port: int
    up: bool
    exports: int
    owned: int


_Export = str | VolumeInfo | SnapshotInfo | NvmeExportInfo


class MirrorChange(NamedTuple):
    """A mirror just before a change. `made` is a rehearsal's clone, or a resync's snapshot."""

    mirror: MirrorInfo
    skipped: str | None
    made: str | None


class Extent(NamedTuple):
    """A range of a volume, possibly of many GiB. With `is_zero` there is no need to read it."""

    offset: int
    length: int
    is_zero: bool


def _names(names: Iterable[str]) -> list[str]:
    return [names] if isinstance(names, str) else list(names)


def _select(what: _Export) -> str:
    if isinstance(what, NvmeExportInfo):
        return f"export:{what.id}"
    if isinstance(what, SnapshotInfo):
        return f"id:{what.volume_id}@id:{what.id}"
    return f"id:{what.id}" if isinstance(what, VolumeInfo) else what


def _mirror_selection(
    paths: Iterable[str | VolumeInfo], peer: str | None, policy: str | None, everything: bool
) -> dict[str, Any]:
    return {"paths": list(map(_select, paths)), "peer": peer, "policy": policy, "all": everything}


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
        pool: str = "", wait: bool = True, labels: Mapping[str, str] = {}, exist_ok: bool = False,
    ) -> VolumeInfo:
        """Clones without copying. `exist_ok` accepts only such a clone of this source.

        With another `pool`, the clone then moves there. It is usable even if you do not `wait`.
        """
        options = size_bytes, pool, wait, dict(labels), exist_ok
        return VolumeInfo._of(self._call("clone_volume", source, path, *options))

    def volume(self, volume: str | VolumeInfo) -> VolumeInfo:
        """Looks up a volume."""
        return VolumeInfo._of(self._call("volume", volume))

    def resolve_disk(self, disk_id: str) -> str | None:
        """Selects the volume or snapshot that a `disk_id` means here. It may be deleted.

        Returns None for an id of another cluster that nothing here has adopted.
        """
        found: str | None = self._connected().resolve_disk(disk_id)
        return found

    def cluster_id(self) -> str:
        """The cluster's identity: 32 hexadecimal digits."""
        return str(self._connected().cluster_id())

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

    def plan_move(self, volume: str | VolumeInfo, pool: str) -> MovePlan:
        """What moving a volume to another pool would do. This changes nothing."""
        return MovePlan._of(self._call("plan_move", volume, pool))

    def start_move(self, volume: str | VolumeInfo, pool: str, *, throttle: int = 0) -> int:
        """Starts to move a volume while IO goes on, and returns the task's id.

        `throttle` is in bytes per second. Raises AlreadyExistsError if it is in that pool.
        """
        return int(self._call("start_move", volume, pool, throttle))

    def wait_for_move(self, task: int) -> VolumeInfo:
        """Waits until the volume of a move is in its new pool."""
        return VolumeInfo._of(self._call("wait_for_move", task))

    def task_progress(self, task: int) -> TaskProgress:
        """How far a move or a restore is."""
        return TaskProgress._of(self._call("task_progress", task))

    def nvme_export(
        self, what: str | VolumeInfo | SnapshotInfo, hosts: Iterable[str] = (), *,
        shared: bool = False, chap: bool = False, gateways: Iterable[str] = (),
        exist_ok: bool = False, wait: bool = True,
    ) -> NvmeExportInfo:
        """Exports a volume over NVMe/TCP, or a snapshot for reading, to the hosts with these NQNs.

        A volume has one host unless it is `shared`. With `chap`, these hosts get secrets.
        `exist_ok` adds all this to an existing export. For `wait`, see wait_for_nvme_export().
        """
        options = dict(
            hosts=_names(hosts), shared=shared, chap=chap, gateways=_names(gateways),
            exist_ok=exist_ok,
        )
        export = NvmeExportInfo._of(self._call("nvme_export", what, json.dumps(options)))
        return self.wait_for_nvme_export(export) if wait else export

    def wait_for_nvme_export(self, export: _Export, *, timeout: float = 60) -> NvmeExportInfo:
        """Waits until it serves. After `timeout` seconds this fails, and the export stays."""
        return NvmeExportInfo._of(self._call("wait_for_nvme_export", export, timeout))

    def nvme_export_info(self, export: _Export) -> NvmeExportInfo:
        """Looks up an export, by its id or by what it exports."""
        return NvmeExportInfo._of(self._call("nvme_export_info", export))

    def nvme_exports(self) -> list[NvmeExportInfo]:
        """All exports, oldest first."""
        return list(map(NvmeExportInfo._of, self._call("nvme_exports")))

    def _nvme_change(self, export: _Export, **changes: Any) -> NvmeExportInfo:
        return NvmeExportInfo._of(self._call("nvme_change", export, json.dumps(changes)))

    def nvme_allow(
        self, export: _Export, hosts: Iterable[str], *, chap: bool = False, wait: bool = True
    ) -> NvmeExportInfo:
        """Lets more hosts connect. One that is allowed already keeps its secrets.

        If a former host gets the disk back from another, `nqn` and `uuid` may change.
        """
        changed = self._nvme_change(export, allow=_names(hosts), chap=chap)
        return self.wait_for_nvme_export(changed) if wait else changed

    def nvme_disallow(self, export: _Export, hosts: Iterable[str]) -> NvmeExportInfo:
        """Takes the disk from hosts. Once it returns, none of their writes can land.

        After an error they still may, even if they are not listed. It is safe to repeat.
        A host that the export has never had gives "invalid-argument", and nothing changes.
        Disconnect a host before it returns to a shared export, or it may not find the disk.
        """
        return self._nvme_change(export, disallow=_names(hosts))

    def nvme_set_shared(self, export: _Export, shared: bool) -> NvmeExportInfo:
        """Says whether a volume may have several hosts. They must coordinate their writes."""
        return self._nvme_change(export, shared=shared)

    def nvme_set_gateways(self, export: _Export, gateways: Iterable[str]) -> NvmeExportInfo:
        """Replaces the gateways. Hosts do not connect to new ones by themselves."""
        return self._nvme_change(export, gateways=_names(gateways))

    def nvme_unexport(self, export: _Export, *, force: bool = False) -> None:
        """Ends an export for good. While a host is connected, that needs `force`."""
        self._call("nvme_unexport", export, force)

    def nvme_connection(self, export: _Export, host: str) -> NvmeConnection:
        """The command and the secrets with which an allowed host attaches an export."""
        return NvmeConnection._of(self._call("nvme_connection", export, host))

    def nvme_gateways(self) -> list[NvmeGatewayInfo]:
        """The gateways that the caller may use."""
        return list(map(NvmeGatewayInfo._of, self._call("nvme_gateways")))

    def forget_nvme_gateway(self, name: str) -> None:
        """Takes a gateway that is gone for good out of all exports."""
        self._call("forget_nvme_gateway", name)

    def peers(self) -> list[PeerInfo]:
        """The clusters that this one is paired with."""
        return list(map(PeerInfo._of, self._call("peers")))

    def invite_peer(self, name: str, *, advertised: Sequence[str] = ()) -> str:
        """Returns a secret token for add_peer() at the other cluster. It works once, for an hour.

        That cluster reaches this one at `advertised` ("host:port"), by default at its snapclones.
        """
        return str(self._call("invite_peer", name, advertised))

    def add_peer(
        self, name: str, token: str, *, addresses: Sequence[str] = (),
        advertised: Sequence[str] = (),
    ) -> PeerInfo:
        """Pairs with the cluster that has made the token, and waits for up to a minute."""
        self._call("add_peer", name, token, addresses, advertised)
        return PeerInfo._of(self._call("wait_for_peer", name))

    def set_peer(
        self, name: str, *, addresses: Sequence[str] | None = None,
        advertised: Sequence[str] | None = None,
    ) -> PeerInfo:
        """Changes where we reach a peer, and where it reaches us. [] means automatic."""
        return PeerInfo._of(self._call("set_peer", name, addresses, advertised))

    def revoke_peer(self, name: str) -> PeerInfo:
        """Locks a peer out. Its mirrors go on after a new pairing."""
        return PeerInfo._of(self._call("revoke_peer", name))

    def remove_peer(self, name: str) -> None:
        """Forgets a peer that no mirror or policy needs."""
        self._call("remove_peer", name)

    def mirror_policies(self) -> list[MirrorPolicy]:
        """The policies that mirror this site's volumes."""
        return list(map(MirrorPolicy._of, self._call("mirror_policies")))

    def create_mirror_policy(self, policy: MirrorPolicy) -> MirrorPolicy:
        """Lets a peer pull volumes."""
        return MirrorPolicy._of(self._call("create_mirror_policy", json.dumps(asdict(policy))))

    def replace_mirror_policy(self, policy: MirrorPolicy) -> MirrorPolicy:
        """Replaces the policy of the same name and peer."""
        return MirrorPolicy._of(self._call("replace_mirror_policy", json.dumps(asdict(policy))))

    def remove_mirror_policy(self, name: str) -> None:
        """Ends the mirrors that no other policy selects. The peer keeps what it has."""
        self._call("remove_mirror_policy", name)

    def standby_settings(self) -> list[StandbySettings]:
        """What this site does with the volumes of each peer."""
        return list(map(StandbySettings._of, self._call("standby_settings")))

    def set_standby(
        self, peer: str, *, keep: dict[str, int] | None = None, bandwidth: int | None = None,
        pool: str | None = None, folder: str | None = None, paused: bool | None = None,
    ) -> StandbySettings:
        """Changes what is given. `keep` is like {"hourly": 24}, `bandwidth` in bytes per second."""
        changes = dict(keep=keep, bandwidth=bandwidth, pool=pool, folder=folder, paused=paused)
        return StandbySettings._of(self._call("set_standby", peer, json.dumps(changes)))

    def mirrors(
        self, *paths: str | VolumeInfo, peer: str | None = None, policy: str | None = None
    ) -> list[MirrorInfo]:
        """The mirrors of these volumes and folders, or all."""
        found = self._call("mirrors", _mirror_selection(paths, peer, policy, True))
        return list(map(MirrorInfo._of, found))

    def change_mirrors(
        self, action: Literal["promote", "demote", "resync", "sync", "rehearse", "stop"],
        *paths: str | VolumeInfo, peer: str | None = None, policy: str | None = None,
        all: bool = False, force: bool = False, dry_run: bool = False, accept_damage: bool = False,
        name: str = "rehearsal", timeout: float | None = None,
    ) -> list[MirrorChange]:
        """Does what `ogee mirror ACTION` does, and waits for the other site if it must.

        Without paths, peer or policy it needs `all`. After `timeout` seconds it fails as
        "timed-out", and has changed nothing.
        """
        which = _mirror_selection(paths, peer, policy, all)
        options = force, dry_run, accept_damage, name, timeout
        return [
            MirrorChange(MirrorInfo._of(each["mirror"]), each["skipped"], each["made"])
            for each in self._call("change_mirrors", action, which, *options)
        ]

    def end_rehearsal(self, name: str = "rehearsal", *, force: bool = False) -> list[VolumeInfo]:
        """Moves the clones of a rehearsal to the trash, and returns them."""
        return list(map(VolumeInfo._of, self._call("end_rehearsal", name, force)))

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
