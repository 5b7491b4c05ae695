"""Errors and results. The Rust SDK's types of the same names describe each field."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any, NamedTuple, Self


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
    ceiling: dict[str, dict[str, int]]
    depth: int
    trash_hours: int | None
    backup: str
    backup_repository: str
    layer: int
    seq: int
    attach_epoch: int
    allocated_segments: int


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
    volume_disk_id: str
    ready: bool
    consistency: str
    group_size: int
    layer: int
    seq: int


@dataclass(frozen=True)
class PoolInfo(_Info):
    """A pool. `available_bytes` is the most that volumes can still write, after replication."""

    name: str
    replicas: int
    failures_survived: int
    risk_accepted: bool
    available_bytes: int
    usable_capacity_bytes: int
    raw_capacity_bytes: int
    raw_free_bytes: int
    id: int
    copysets: int
    copysets_wanted: int
    copysets_changing: int
    chunkservers: int
    zones: int


@dataclass(frozen=True)
class TrashItem(_Info):
    """What can be restored. `kind` is "volume", "snapshot" or "before-rollback"."""

    id: int
    kind: str
    volume: str
    snapshot: str | None
    size_bytes: int
    until_unix_ms: int
    tenant: str
    rolled_back_to: str | None
    held_bytes: int | None
    deleted_unix_ms: int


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
    volume_id: int
    from_replicas: int
    to_replicas: int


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
    id: int
    fixed_addresses: bool
    paired_unix_ms: int
    token_expires_unix_ms: int | None
    refused: bool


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

    @classmethod
    def _of(cls, values: dict[str, Any]) -> Self:
        found = values["filter"]
        conditions = found and {name: value for name, value in found.items() if value}
        return super()._of(values | {"filter": conditions})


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
    done_bytes: int
    total_bytes: int
    rounds: int
    verification: dict[str, int | None]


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


@dataclass(frozen=True)
class Deleted(_Info):
    """The trash keeps it `until_unix_ms`; 0 if it is gone for good.

    If `unfenced`, it was taken from a writer, and some replicas are down and do not know that yet.
    """

    until_unix_ms: int
    unfenced: bool


@dataclass(frozen=True)
class TenantInfo(_Info):
    """A top folder, and what it uses. `quota` has the arguments of Client.set_tenant()."""

    name: str
    quota: dict[str, Any]
    bytes: int
    volumes: int
    snapshots: int
    trash_bytes: int
    trash_items: int
    tasks: int


@dataclass(frozen=True)
class InvitationInfo(_Info):
    """An invitation with which somebody can still join. Its `id` is no secret."""

    id: str
    principal: str
    invited_by: str
    expires_unix_ms: int


@dataclass(frozen=True)
class Assigned(_Info):
    """The `unconfirmed` chunkservers may serve a removed host until they reach the MDS again."""

    unconfirmed: list[int]


class MirrorChange(NamedTuple):
    """A mirror just before a change. `made` is a rehearsal's clone, or a resync's snapshot."""

    mirror: MirrorInfo
    skipped: str | None
    made: str | None


class MirrorOutcome(NamedTuple):
    """If an action `waits_for` something, it is not done. Repeat it with `since_unix_ms`."""

    waits_for: str | None
    since_unix_ms: int
    changes: list[MirrorChange]


class RolledBack(NamedTuple):
    """A volume after a rollback. The snapshot `undo` in the trash has its former content."""

    volume: VolumeInfo
    undo: str | None


class Extent(NamedTuple):
    """A range of a volume, possibly of many GiB. With `is_zero` there is no need to read it."""

    offset: int
    length: int
    is_zero: bool
