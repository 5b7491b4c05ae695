"""Volumes, snapshots and clones of an Ogee cluster. See docs/guide/sdk.md.

Sizes, offsets and lengths are in bytes, and in whole sectors. A volume is "folder/name", "id:12"
or a VolumeInfo. A snapshot is "VOLUME@name" or a SnapshotInfo. The objects select by id.

Calls release the GIL while they wait, and threads may share handles. A change that Ctrl-C
interrupts may still take effect. Handles do not survive a fork: connect again in the child.
`ogee.aio` has the same calls for asyncio.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar, cast

from ._calls import ClientCalls, VolumeProperties, _native, _Path, _select
from ._types import (
    AlreadyExistsError, Assigned, Deleted, Error, Extent, InvitationInfo, MirrorChange, MirrorInfo,
    MirrorOutcome, MirrorPolicy, MovePlan, NotFoundError, NvmeConnection, NvmeExportInfo,
    NvmeGatewayInfo, NvmeHost, NvmePath, PeerInfo, PoolInfo, RolledBack, SnapshotInfo,
    StandbySettings, TaskProgress, TenantInfo, TrashItem, VolumeInfo,
)

if TYPE_CHECKING:
    from typing_extensions import Buffer

__all__ = [
    "AlreadyExistsError", "Assigned", "Client", "Deleted", "Error", "Extent", "InvitationInfo",
    "MirrorChange", "MirrorInfo", "MirrorOutcome", "MirrorPolicy", "MovePlan", "NotFoundError",
    "NvmeConnection", "NvmeExportInfo", "NvmeGatewayInfo", "NvmeHost", "NvmePath", "PeerInfo",
    "PoolInfo", "RolledBack", "SnapshotInfo", "StandbySettings", "TaskProgress", "TenantInfo",
    "TrashItem", "Volume", "VolumeInfo",
]

_P = ParamSpec("_P")
_T = TypeVar("_T")


async def _block(call: Any) -> Any:
    return call.wait()


def _blocking(
    method: Callable[Concatenate[ClientCalls, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Client, _P], _T]:
    @functools.wraps(method)
    def run(self: Client, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        try:
            method(self._calls, *arguments, **options).send(None)
        except StopIteration as end:
            return cast(_T, end.value)
        raise AssertionError("a blocking call was suspended")

    return run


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


class Client:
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

    create_volume = _blocking(ClientCalls.create_volume)
    rekey_volume = _blocking(ClientCalls.rekey_volume)
    clone_volume = _blocking(ClientCalls.clone_volume)
    volume = _blocking(ClientCalls.volume)
    resolve_disk = _blocking(ClientCalls.resolve_disk)
    cluster_id = _blocking(ClientCalls.cluster_id)
    list_volumes = _blocking(ClientCalls.list_volumes)
    list_folders = _blocking(ClientCalls.list_folders)
    resize_volume = _blocking(ClientCalls.resize_volume)
    rename_volume = _blocking(ClientCalls.rename_volume)
    flatten = _blocking(ClientCalls.flatten)
    cancel_flatten = _blocking(ClientCalls.cancel_flatten)
    set_limits = _blocking(ClientCalls.set_limits)
    set_labels = _blocking(ClientCalls.set_labels)
    detach_volume = _blocking(ClientCalls.detach_volume)
    delete_volume = _blocking(ClientCalls.delete_volume)
    create_snapshot = _blocking(ClientCalls.create_snapshot)
    create_snapshot_group = _blocking(ClientCalls.create_snapshot_group)
    snapshot = _blocking(ClientCalls.snapshot)
    snapshots = _blocking(ClientCalls.snapshots)
    list_snapshots = _blocking(ClientCalls.list_snapshots)
    delete_snapshot = _blocking(ClientCalls.delete_snapshot)
    rollback = _blocking(ClientCalls.rollback)
    trash = _blocking(ClientCalls.trash)
    start_restore = _blocking(ClientCalls.start_restore)
    wait_for_restore = _blocking(ClientCalls.wait_for_restore)
    cancel_task = _blocking(ClientCalls.cancel_task)
    restore_from_trash = _blocking(ClientCalls.restore_from_trash)
    purge_from_trash = _blocking(ClientCalls.purge_from_trash)
    tenants = _blocking(ClientCalls.tenants)
    set_tenant = _blocking(ClientCalls.set_tenant)
    remove_tenant = _blocking(ClientCalls.remove_tenant)
    invitations = _blocking(ClientCalls.invitations)
    cancel_invitation = _blocking(ClientCalls.cancel_invitation)
    assign_volume = _blocking(ClientCalls.assign_volume)
    evict_host = _blocking(ClientCalls.evict_host)
    share_snapshot = _blocking(ClientCalls.share_snapshot)
    hand_over = _blocking(ClientCalls.hand_over)
    ensure_owner = _blocking(ClientCalls.ensure_owner)
    pools = _blocking(ClientCalls.pools)
    plan_move = _blocking(ClientCalls.plan_move)
    start_move = _blocking(ClientCalls.start_move)
    wait_for_move = _blocking(ClientCalls.wait_for_move)
    task_progress = _blocking(ClientCalls.task_progress)
    nvme_export = _blocking(ClientCalls.nvme_export)
    wait_for_nvme_export = _blocking(ClientCalls.wait_for_nvme_export)
    nvme_export_info = _blocking(ClientCalls.nvme_export_info)
    nvme_exports = _blocking(ClientCalls.nvme_exports)
    nvme_change = _blocking(ClientCalls.nvme_change)
    nvme_allow = _blocking(ClientCalls.nvme_allow)
    nvme_disallow = _blocking(ClientCalls.nvme_disallow)
    nvme_set_shared = _blocking(ClientCalls.nvme_set_shared)
    nvme_set_gateways = _blocking(ClientCalls.nvme_set_gateways)
    nvme_unexport = _blocking(ClientCalls.nvme_unexport)
    nvme_connection = _blocking(ClientCalls.nvme_connection)
    nvme_gateways = _blocking(ClientCalls.nvme_gateways)
    forget_nvme_gateway = _blocking(ClientCalls.forget_nvme_gateway)
    peers = _blocking(ClientCalls.peers)
    invite_peer = _blocking(ClientCalls.invite_peer)
    add_peer = _blocking(ClientCalls.add_peer)
    wait_for_peer = _blocking(ClientCalls.wait_for_peer)
    set_peer = _blocking(ClientCalls.set_peer)
    revoke_peer = _blocking(ClientCalls.revoke_peer)
    remove_peer = _blocking(ClientCalls.remove_peer)
    mirror_policies = _blocking(ClientCalls.mirror_policies)
    create_mirror_policy = _blocking(ClientCalls.create_mirror_policy)
    replace_mirror_policy = _blocking(ClientCalls.replace_mirror_policy)
    remove_mirror_policy = _blocking(ClientCalls.remove_mirror_policy)
    standby_settings = _blocking(ClientCalls.standby_settings)
    set_standby = _blocking(ClientCalls.set_standby)
    mirrors = _blocking(ClientCalls.mirrors)
    change_mirrors = _blocking(ClientCalls.change_mirrors)
    try_change_mirrors = _blocking(ClientCalls.try_change_mirrors)
    end_rehearsal = _blocking(ClientCalls.end_rehearsal)
