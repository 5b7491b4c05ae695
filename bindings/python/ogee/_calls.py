"""What `ogee` and `ogee.aio` share. Each call of a client is written once, as a coroutine.

Invariant: these coroutines suspend only inside `_wait`. So with a `_wait` that blocks, they run to
their end without an event loop.
"""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from importlib import import_module
from typing import Any, Literal

from ._types import (
    Assigned, Deleted, Error, InvitationInfo, MirrorChange, MirrorInfo, MirrorOutcome, MirrorPolicy,
    MovePlan, NvmeConnection, NvmeExportInfo, NvmeGatewayInfo, PeerInfo, PoolInfo, RolledBack,
    SnapshotInfo, StandbySettings, TaskProgress, TenantInfo, TrashItem, VolumeInfo, _error,
)

_native: Any = import_module("._ogee", __package__)

_Path = str | os.PathLike[str] | None
_Export = str | VolumeInfo | SnapshotInfo | NvmeExportInfo
_MirrorAction = Literal["promote", "demote", "resync", "sync", "rehearse", "stop", "verify"]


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


def _policy(policy: MirrorPolicy) -> dict[str, Any]:
    """A variable that happens to be empty must not let the peer read all volumes."""
    if policy.filter and (policy.filter.get("tenant") == "" or not any(policy.filter.values())):
        raise _error("invalid-argument", "a condition of the filter is empty; give it a value")
    return asdict(policy)


class VolumeProperties:
    """What an open volume knows without a call."""

    def __init__(self, native: Any) -> None:
        self._native = native

    @property
    def size_bytes(self) -> int:
        return int(self._native.size_bytes())

    @property
    def sector_bytes(self) -> int:
        """The unit of IO: 512 or 4096."""
        return int(self._native.sector_bytes())

    @property
    def id(self) -> int:
        """The id of the volume; for a snapshot, that of its volume."""
        return int(self._native.id())


class ClientCalls:
    """The calls that manage a cluster. `wait` gets the result of a native call."""

    def __init__(self, native: Any, wait: Callable[[Any], Awaitable[Any]]) -> None:
        self._native, self._wait = native, wait

    def _connected(self) -> Any:
        if (native := self._native) is None:
            raise _error("closed", "the client is closed")
        return native

    async def _call(self, name: str, *arguments: Any) -> Any:
        call = getattr(self._connected(), name)(*map(_select, arguments))
        return json.loads(await self._wait(call))

    async def create_volume(
        self, path: str, size_bytes: int, *, pool: str = "default", encrypt: str | None = None,
        sector_bytes: int = 512, limits: Mapping[str, dict[str, int]] = {},
        labels: Mapping[str, str] = {}, exist_ok: bool = False,
    ) -> VolumeInfo:
        """Creates a volume of zeros. `exist_ok` accepts only one with these very properties.

        `encrypt` names the key that opens it. For `limits`, see set_limits().
        """
        options = pool, sector_bytes, encrypt, dict(limits), dict(labels), exist_ok
        return VolumeInfo._of(await self._call("create_volume", path, size_bytes, *options))

    async def rekey_volume(
        self, volume: str | VolumeInfo, key: str, *, permanently: bool = False
    ) -> VolumeInfo:
        """Changes the key that opens an encrypted volume. This rewrites no data."""
        return VolumeInfo._of(await self._call("rekey_volume", volume, key, permanently))

    async def clone_volume(
        self, source: str | VolumeInfo | SnapshotInfo, path: str, *, size_bytes: int | None = None,
        pool: str = "", wait: bool = True, labels: Mapping[str, str] = {}, exist_ok: bool = False,
    ) -> VolumeInfo:
        """Clones without copying. `exist_ok` accepts only such a clone of this source.

        With another `pool`, the clone then moves there. It is usable even if you do not `wait`.
        """
        options = size_bytes, pool, wait, dict(labels), exist_ok
        return VolumeInfo._of(await self._call("clone_volume", source, path, *options))

    async def volume(self, volume: str | VolumeInfo) -> VolumeInfo:
        """Looks up a volume."""
        return VolumeInfo._of(await self._call("volume", volume))

    async def resolve_disk(self, disk_id: str) -> str | None:
        """Selects the volume or snapshot that a `disk_id` means here. It may be deleted.

        Returns None for an id of another cluster that nothing here has adopted.
        """
        found: str | None = await self._wait(self._connected().resolve_disk(disk_id))
        return found

    async def cluster_id(self) -> str:
        """The cluster's identity: 32 hexadecimal digits."""
        return str(await self._call("cluster_id"))

    async def list_volumes(
        self, folder: str = "", *, labels: Mapping[str, str] = {}, shallow: bool = False,
        after: str = "", limit: int | None = None,
    ) -> list[VolumeInfo]:
        """The volumes below a folder that have all these labels. `shallow` skips subfolders.

        To go on after `limit` volumes, pass the last one's path as `after`.
        """
        page = await self._call("list_volumes", folder, shallow, dict(labels), after, limit)
        return list(map(VolumeInfo._of, page["volumes"]))

    async def list_folders(self, folder: str = "", *, shallow: bool = False) -> list[str]:
        """The paths of the folders below a folder, or with `shallow` of those right in it."""
        page = await self._call("list_volumes", folder, shallow, {}, "", None)
        return list(page["folders"])

    async def resize_volume(self, volume: str | VolumeInfo, size_bytes: int) -> VolumeInfo:
        """Grows a volume. Its writer sees that a moment later; see Volume.resize()."""
        return VolumeInfo._of(await self._call("resize_volume", volume, size_bytes))

    async def rename_volume(self, volume: str | VolumeInfo, path: str) -> VolumeInfo:
        """Renames a volume. Open handles are not affected."""
        return VolumeInfo._of(await self._call("rename_volume", volume, path))

    async def flatten(self, volume: str | VolumeInfo) -> VolumeInfo:
        """Starts to make a clone independent. That has ended when `flatten_total` is 0."""
        return VolumeInfo._of(await self._call("flatten", volume))

    async def cancel_flatten(self, volume: str | VolumeInfo) -> VolumeInfo:
        """Stops a flatten, if one runs. The next one does not copy the same data again."""
        return VolumeInfo._of(await self._call("cancel_flatten", volume))

    async def set_limits(self, /, volume: str | VolumeInfo, **limits: dict[str, int]) -> VolumeInfo:
        """Changes rate limits, such as iops={"rate": 500}. A rate of 0 lifts one."""
        return VolumeInfo._of(await self._call("set_limits", volume, limits))

    async def set_labels(
        self, what: str | VolumeInfo | SnapshotInfo, labels: Mapping[str, str | None]
    ) -> None:
        """Sets these labels, and removes those whose value is None."""
        kept = {key: value for key, value in labels.items() if value is not None}
        await self._call("set_labels", what, kept, list(labels))

    async def detach_volume(self, volume: str | VolumeInfo, *, force: bool = False) -> str | None:
        """Takes a volume from a writer that is gone, or with `force` from any, and names it."""
        writer: str | None = await self._call("detach_volume", volume, force)
        return writer

    async def delete_volume(
        self, volume: str | VolumeInfo, *, permanently: bool = False, force: bool = False,
        with_snapshots: bool = False,
    ) -> Deleted:
        """Moves a volume to the trash. Its clones and, by default, its snapshots stay."""
        done = await self._call("delete_volume", volume, permanently, force, with_snapshots)
        return Deleted._of(done)

    async def create_snapshot(
        self, volume: str | VolumeInfo, name: str, *, exist_ok: bool = False
    ) -> SnapshotInfo:
        """Takes a snapshot with every write that has completed."""
        call = "ensure_snapshot" if exist_ok else "create_snapshot"
        return SnapshotInfo._of(await self._call(call, volume, name))

    async def create_snapshot_group(
        self, volumes: Iterable[str | VolumeInfo], name: str | None = None
    ) -> list[SnapshotInfo]:
        """Takes snapshots of several volumes at one moment: all or none.

        Without a common `name`, write each as "VOLUME@name".
        """
        if isinstance(volumes, str):
            raise TypeError(f"volumes must be a list, such as [{volumes!r}]")
        names = [_select(volume) + ("" if name is None else f"@{name}") for volume in volumes]
        return list(map(SnapshotInfo._of, await self._call("create_snapshot_group", names)))

    async def snapshot(self, snapshot: str | SnapshotInfo) -> SnapshotInfo:
        """Looks up a snapshot."""
        return SnapshotInfo._of(await self._call("snapshot", snapshot))

    async def snapshots(self, volume: str | VolumeInfo) -> list[SnapshotInfo]:
        """The snapshots of a volume, oldest first."""
        return list(map(SnapshotInfo._of, await self._call("snapshots", volume)))

    async def list_snapshots(
        self, *, labels: Mapping[str, str] = {}, after_id: int = 0, limit: int | None = None
    ) -> list[SnapshotInfo]:
        """The snapshots with these labels, oldest first, of all volumes, also deleted ones."""
        found = await self._call("list_snapshots", dict(labels), after_id, limit)
        return list(map(SnapshotInfo._of, found))

    async def delete_snapshot(
        self, snapshot: str | SnapshotInfo, *, permanently: bool = False
    ) -> Deleted:
        """Moves a snapshot to the trash. Its clones keep their data."""
        return Deleted._of(await self._call("delete_snapshot", snapshot, permanently))

    async def rollback(
        self, *snapshots: str | SnapshotInfo, force: bool = False, whole_group: bool = False
    ) -> list[RolledBack]:
        """Rolls all these volumes back, or none. What they held goes to the trash."""
        done = await self._call("rollback", list(map(_select, snapshots)), force, whole_group)
        return [RolledBack(VolumeInfo._of(each["volume"]), each["undo"]) for each in done]

    async def trash(self) -> list[TrashItem]:
        """What is in the trash, oldest first."""
        return list(map(TrashItem._of, await self._call("trash")))

    async def start_restore(
        self, repository: str, backup: str, volume: str | VolumeInfo, *, lazy: bool = False,
        replace: bool = False, pool: str = "", throttle: int = 0,
    ) -> int:
        """Queues a restore as a task of snapclone, and returns the task's id.

        `backup` is an id, or a volume for its newest backup. A `lazy` volume is usable at once.
        `replace` restores an existing volume in place. `throttle` is in bytes per second.
        """
        options = lazy, replace, pool, throttle
        return int(await self._call("start_restore", repository, backup, volume, *options))

    async def wait_for_restore(self, task: int) -> VolumeInfo:
        """Waits until the volume of a restore is usable."""
        return VolumeInfo._of(await self._call("wait_for_restore", task))

    async def cancel_task(self, task: int) -> None:
        """Asks a task to stop and to undo its work. It may still complete."""
        await self._call("cancel_task", task)

    async def restore_from_trash(self, item: TrashItem, new_name: str | None = None) -> str:
        """Brings an item back, and returns its name."""
        return str(await self._call("restore_from_trash", item.kind, item.id, new_name))

    async def purge_from_trash(self, item: TrashItem) -> None:
        """Deletes an item for good."""
        await self._call("purge_from_trash", item.kind, item.id)

    async def tenants(self) -> list[TenantInfo]:
        """All tenants, or the caller's own."""
        return list(map(TenantInfo._of, await self._call("tenants")))

    async def set_tenant(
        self, name: str, *, bytes: int | None = None, volumes: int | None = None,
        snapshots: int | None = None, trash_bytes: int | None = None, tasks: int | None = None,
        ceiling: Mapping[str, dict[str, int]] = {},
    ) -> TenantInfo:
        """Makes a top folder a tenant, or replaces its whole quota. For admins.

        None is no limit, but `trash_bytes` is then as much as `bytes`, and `tasks` is 1,000.
        `ceiling` has rate limits for each of its volumes, as in set_limits().
        """
        quota = dict(
            bytes=bytes, volumes=volumes, snapshots=snapshots, trash_bytes=trash_bytes, tasks=tasks,
            ceiling=dict(ceiling),
        )
        return TenantInfo._of(await self._call("set_tenant", name, quota))

    async def remove_tenant(self, name: str) -> None:
        """Removes a tenant that has no volumes or snapshots, not even in the trash."""
        await self._call("remove_tenant", name)

    async def invitations(self) -> list[InvitationInfo]:
        """The open invitations, oldest first. For admins."""
        return list(map(InvitationInfo._of, await self._call("invitations")))

    async def cancel_invitation(self, id: str) -> None:
        """Makes an invitation void. Raises NotFoundError if it was used or cancelled before."""
        await self._call("cancel_invitation", id)

    async def assign_volume(
        self, volume: str | VolumeInfo, *, add: Iterable[str] = (), remove: Iterable[str] = ()
    ) -> Assigned:
        """Changes which hosts may attach a volume. "group:NAME" stands for a group."""
        return Assigned._of(await self._call("assign_volume", volume, _names(add), _names(remove)))

    async def evict_host(self, volume: str | VolumeInfo, host: str) -> Assigned:
        """Ends a host's assignment, and fences its writer. Repeat it until it succeeds."""
        return Assigned._of(await self._call("evict_host", volume, host))

    async def share_snapshot(self, snapshot: str | SnapshotInfo, shared: bool) -> SnapshotInfo:
        """Lets every tenant read and clone a snapshot, or ends that. Clones stay."""
        return SnapshotInfo._of(await self._call("share_snapshot", snapshot, shared))

    async def hand_over(self, volume: str | VolumeInfo, to: dict[str, str] | None) -> VolumeInfo:
        """Gives a volume that is not attached another owner: "kind", "id" and "name".

        The kind is "vm" or "claim". With None, the next of those that attaches it gets it.
        """
        return VolumeInfo._of(await self._call("hand_over", volume, to))

    async def ensure_owner(self, volume: str | VolumeInfo, owner: dict[str, str]) -> VolumeInfo:
        """Like hand_over(), but fails as "in-use" if it has another owner."""
        return VolumeInfo._of(await self._call("ensure_owner", volume, owner))

    async def pools(self) -> list[PoolInfo]:
        """The pools, with their capacity."""
        return list(map(PoolInfo._of, await self._call("pools")))

    async def plan_move(self, volume: str | VolumeInfo, pool: str) -> MovePlan:
        """What moving a volume to another pool would do. This changes nothing."""
        return MovePlan._of(await self._call("plan_move", volume, pool))

    async def start_move(self, volume: str | VolumeInfo, pool: str, *, throttle: int = 0) -> int:
        """Starts to move a volume while IO goes on, and returns the task's id.

        `throttle` is in bytes per second. Raises AlreadyExistsError if it is in that pool.
        """
        return int(await self._call("start_move", volume, pool, throttle))

    async def wait_for_move(self, task: int) -> VolumeInfo:
        """Waits until the volume of a move is in its new pool."""
        return VolumeInfo._of(await self._call("wait_for_move", task))

    async def task_progress(self, task: int) -> TaskProgress:
        """How far a move or a restore is."""
        return TaskProgress._of(await self._call("task_progress", task))

    async def nvme_export(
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
        export = NvmeExportInfo._of(await self._call("nvme_export", what, options))
        return await self.wait_for_nvme_export(export) if wait else export

    async def wait_for_nvme_export(self, export: _Export, *, timeout: float = 60) -> NvmeExportInfo:
        """Waits until it serves. After `timeout` seconds this fails, and the export stays."""
        return NvmeExportInfo._of(await self._call("wait_for_nvme_export", export, timeout))

    async def nvme_export_info(self, export: _Export) -> NvmeExportInfo:
        """Looks up an export, by its id or by what it exports."""
        return NvmeExportInfo._of(await self._call("nvme_export_info", export))

    async def nvme_exports(
        self, *, after_id: int = 0, limit: int | None = None
    ) -> list[NvmeExportInfo]:
        """The exports, oldest first."""
        return list(map(NvmeExportInfo._of, await self._call("nvme_exports", after_id, limit)))

    async def nvme_change(
        self, export: _Export, *, allow: Iterable[str] = (), chap: bool = False,
        disallow: Iterable[str] = (), shared: bool | None = None, gateways: Iterable[str] = (),
    ) -> NvmeExportInfo:
        """nvme_allow(), nvme_disallow() and nvme_set_*() in one step, without a wait."""
        changes = dict(
            allow=_names(allow), chap=chap, disallow=_names(disallow), shared=shared,
            gateways=_names(gateways),
        )
        return NvmeExportInfo._of(await self._call("nvme_change", export, changes))

    async def nvme_allow(
        self, export: _Export, hosts: Iterable[str], *, chap: bool = False, wait: bool = True
    ) -> NvmeExportInfo:
        """Lets more hosts connect. One that is allowed already keeps its secrets.

        If a former host gets the disk back from another, `nqn` and `uuid` may change.
        """
        changed = await self.nvme_change(export, allow=hosts, chap=chap)
        return await self.wait_for_nvme_export(changed) if wait else changed

    async def nvme_disallow(self, export: _Export, hosts: Iterable[str]) -> NvmeExportInfo:
        """Takes the disk from hosts. Once it returns, none of their writes can land.

        After an error they still may, even if they are not listed. It is safe to repeat.
        A host that the export has never had gives "invalid-argument", and nothing changes.
        Disconnect a host before it returns to a shared export, or it may not find the disk.
        """
        return await self.nvme_change(export, disallow=hosts)

    async def nvme_set_shared(self, export: _Export, shared: bool) -> NvmeExportInfo:
        """Says whether a volume may have several hosts. They must coordinate their writes."""
        return await self.nvme_change(export, shared=shared)

    async def nvme_set_gateways(self, export: _Export, gateways: Iterable[str]) -> NvmeExportInfo:
        """Replaces the gateways. Hosts do not connect to new ones by themselves."""
        return await self.nvme_change(export, gateways=gateways)

    async def nvme_unexport(self, export: _Export, *, force: bool = False) -> None:
        """Ends an export for good. While a host is connected, that needs `force`."""
        await self._call("nvme_unexport", export, force)

    async def nvme_connection(self, export: _Export, host: str) -> NvmeConnection:
        """The command and the secrets with which an allowed host attaches an export."""
        return NvmeConnection._of(await self._call("nvme_connection", export, host))

    async def nvme_gateways(self) -> list[NvmeGatewayInfo]:
        """The gateways that the caller may use."""
        return list(map(NvmeGatewayInfo._of, await self._call("nvme_gateways")))

    async def forget_nvme_gateway(self, name: str) -> None:
        """Takes a gateway that is gone for good out of all exports."""
        await self._call("forget_nvme_gateway", name)

    async def peers(self) -> list[PeerInfo]:
        """The clusters that this one is paired with."""
        return list(map(PeerInfo._of, await self._call("peers")))

    async def invite_peer(self, name: str, *, advertised: Sequence[str] = ()) -> str:
        """Returns a secret token for add_peer() at the other cluster. It works once, for an hour.

        That cluster reaches this one at `advertised` ("host:port"), by default at its snapclones.
        """
        return str(await self._call("invite_peer", name, advertised))

    async def add_peer(
        self, name: str, token: str, *, addresses: Sequence[str] = (),
        advertised: Sequence[str] = (), wait: bool = True,
    ) -> PeerInfo:
        """Pairs with the cluster that has made the token. For `wait`, see wait_for_peer()."""
        peer = PeerInfo._of(await self._call("add_peer", name, token, addresses, advertised))
        return await self.wait_for_peer(name) if wait else peer

    async def wait_for_peer(self, name: str) -> PeerInfo:
        """Waits until a peer is paired. After a minute this fails, and the cluster keeps trying."""
        return PeerInfo._of(await self._call("wait_for_peer", name))

    async def set_peer(
        self, name: str, *, addresses: Sequence[str] | None = None,
        advertised: Sequence[str] | None = None,
    ) -> PeerInfo:
        """Changes where we reach a peer, and where it reaches us. [] means automatic."""
        return PeerInfo._of(await self._call("set_peer", name, addresses, advertised))

    async def revoke_peer(self, name: str) -> PeerInfo:
        """Locks a peer out. Its mirrors go on after a new pairing."""
        return PeerInfo._of(await self._call("revoke_peer", name))

    async def remove_peer(self, name: str) -> None:
        """Forgets a peer that no mirror or policy needs."""
        await self._call("remove_peer", name)

    async def mirror_policies(self) -> list[MirrorPolicy]:
        """The policies that mirror this site's volumes."""
        return list(map(MirrorPolicy._of, await self._call("mirror_policies")))

    async def create_mirror_policy(self, policy: MirrorPolicy) -> MirrorPolicy:
        """Lets a peer pull volumes."""
        return MirrorPolicy._of(await self._call("create_mirror_policy", _policy(policy)))

    async def replace_mirror_policy(
        self, policy: MirrorPolicy, *, confirm: bool = False,
    ) -> MirrorPolicy:
        """Replaces the policy of the same name and peer. Ending mirrors needs `confirm`."""
        return MirrorPolicy._of(await self._call("replace_mirror_policy", _policy(policy), confirm))

    async def remove_mirror_policy(self, name: str, *, confirm: bool = False) -> None:
        """Ends the mirrors that no other policy selects, which needs `confirm` if there are any.

        The peer keeps what it has.
        """
        await self._call("remove_mirror_policy", name, confirm)

    async def standby_settings(self) -> list[StandbySettings]:
        """What this site does with the volumes of each peer."""
        return list(map(StandbySettings._of, await self._call("standby_settings")))

    async def set_standby(
        self, peer: str, *, keep: dict[str, int] | None = None, bandwidth: int | None = None,
        pool: str | None = None, folder: str | None = None, paused: bool | None = None,
        confirm: bool = False,
    ) -> StandbySettings:
        """Changes what is given. `bandwidth` is in bytes per second.

        `keep` replaces all rules, and is like {"hourly": 24}. Lowering a rule needs `confirm`.
        """
        changes = dict(keep=keep, bandwidth=bandwidth, pool=pool, folder=folder, paused=paused)
        return StandbySettings._of(await self._call("set_standby", peer, changes, confirm))

    async def mirrors(
        self, *paths: str | VolumeInfo, peer: str | None = None, policy: str | None = None,
        after_id: int = 0, limit: int | None = None,
    ) -> list[MirrorInfo]:
        """The mirrors of these volumes and folders, or all, by the ids of their volumes."""
        which = _mirror_selection(paths, peer, policy, True)
        found = await self._call("list_mirrors", which, after_id, limit)
        return list(map(MirrorInfo._of, found))

    async def change_mirrors(
        self, action: _MirrorAction,
        *paths: str | VolumeInfo, peer: str | None = None, policy: str | None = None,
        all: bool = False, force: bool = False, dry_run: bool = False, accept_damage: bool = False,
        name: str = "rehearsal", timeout: float | None = None,
    ) -> list[MirrorChange]:
        """Does what `ogee mirror ACTION` does, and waits for the other site if it must.

        Without paths, peer or policy it needs `all`. After `timeout` seconds it fails as
        "timed-out", and has changed nothing.
        """
        outcome = await self.try_change_mirrors(
            action, *paths, peer=peer, policy=policy, all=all, force=force, dry_run=dry_run,
            accept_damage=accept_damage, name=name, timeout=timeout,
        )
        if outcome.waits_for:
            raise _error("timed-out", f"nothing was changed; it waits for {outcome.waits_for}")
        return outcome.changes

    async def try_change_mirrors(
        self, action: _MirrorAction,
        *paths: str | VolumeInfo, peer: str | None = None, policy: str | None = None,
        all: bool = False, force: bool = False, dry_run: bool = False, accept_damage: bool = False,
        name: str = "rehearsal", timeout: float | None = None, since_unix_ms: int = 0,
    ) -> MirrorOutcome:
        """Like change_mirrors(), but after the timeout it returns what it waits for."""
        which = _mirror_selection(paths, peer, policy, all)
        options = force, dry_run, accept_damage, name, timeout, since_unix_ms
        outcome = await self._call("try_change_mirrors", action, which, *options)
        changes = [
            MirrorChange(MirrorInfo._of(each["mirror"]), each["skipped"], each["made"])
            for each in outcome["changes"]
        ]
        return MirrorOutcome(outcome["waits_for"], outcome["since_unix_ms"], changes)

    async def end_rehearsal(
        self, name: str = "rehearsal", *, force: bool = False
    ) -> list[VolumeInfo]:
        """Moves the clones of a rehearsal to the trash, and returns them."""
        return list(map(VolumeInfo._of, await self._call("end_rehearsal", name, force)))
