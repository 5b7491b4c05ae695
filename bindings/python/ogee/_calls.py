"""What `ogee` and `ogee.aio` share: how a call crosses the border, and the calls whose Python form
differs from that in Rust. The other calls are generated, in `_clients.py`.

Invariant: these coroutines suspend only inside `_wait`. So with a `_wait` that blocks, they run to
their end without an event loop.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import typing
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from importlib import import_module
from typing import Any, Concatenate, ParamSpec, TypeVar, cast

from ._results import (
    MirrorAction, MirrorChange, MirrorInfo, NvmeExportInfo, PeerInfo, PolicyInfo,
    RolledBack, SnapshotInfo, TrashItem, VolumeInfo, VolumePage,
)
from ._types import _error

_native: Any = import_module("._ogee", __package__)

_Path = str | os.PathLike[str] | None
_P = ParamSpec("_P")
_T = TypeVar("_T")
Selector = str | VolumeInfo | SnapshotInfo | NvmeExportInfo


def _names(names: Iterable[str] | None) -> list[str] | None:
    """A single name counts as a list of one, and not as its letters."""
    return None if names is None else [names] if isinstance(names, str) else list(names)


def _select(what: Selector) -> str:
    if isinstance(what, NvmeExportInfo):
        return f"export:{what.id}"
    if isinstance(what, SnapshotInfo):
        return f"id:{what.volume_id}@id:{what.id}"
    return f"id:{what.id}" if isinstance(what, VolumeInfo) else what


def _encode(value: Any) -> Any:
    """The JSON form of an argument that `json` does not know."""
    if isinstance(value, Selector):
        return _select(value)
    return dict(value) if isinstance(value, Mapping) else list(value)


_field_types = functools.cache(typing.get_type_hints)


def _decode(kind: Any, value: Any) -> Any:
    """Makes the objects of a result, given its type."""
    if value is None:
        return None
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        fields = _field_types(kind).items()
        return kind(**{name: _decode(field, value.get(name)) for name, field in fields})
    if typing.get_origin(kind) is list:
        return [_decode(typing.get_args(kind)[0], item) for item in value]
    if type(None) in typing.get_args(kind):
        return _decode(typing.get_args(kind)[0], value)
    return value


def _blocking(
    method: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[Any, _P], _T]:
    """The method of a blocking client for a coroutine of its `_calls`."""

    @functools.wraps(method)
    def run(self: Any, /, *arguments: _P.args, **options: _P.kwargs) -> _T:
        try:
            method(self._calls, *arguments, **options).send(None)
        except StopIteration as end:
            return cast(_T, end.value)
        raise AssertionError("a blocking call was suspended")

    return run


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


class BaseCalls:
    """`wait` gets the result of a native call."""

    def __init__(self, native: Any, wait: Callable[[Any], Awaitable[Any]]) -> None:
        self._native, self._wait = native, wait

    def _connected(self) -> Any:
        if (native := self._native) is None:
            raise _error("closed", "the client is closed")
        return native

    async def _call(
        self, name: str, kind: Any, required: Mapping[str, Any], /, **optional: Any
    ) -> Any:
        """Returns a result of the type `kind`. An optional argument that is None is left out."""
        given = {key: value for key, value in optional.items() if value is not None}
        call = self._connected().call(name, json.dumps({**required, **given}, default=_encode))
        return _decode(kind, json.loads(await self._wait(call)))

    async def list_volumes(
        self, folder: str = "", *, labels: Mapping[str, str] = {}, shallow: bool = False,
        after: str = "", limit: int | None = None,
    ) -> list[VolumeInfo]:
        """The volumes below a folder that have all these labels. `shallow` skips subfolders.

        To continue after `limit` volumes, pass the last one's path as `after`.
        """
        page = await self._call(
            "list_volumes", VolumePage, {"folder": folder},
            labels=labels, shallow=shallow, after=after, limit=limit,
        )
        return page.volumes

    async def list_folders(self, folder: str = "", *, shallow: bool = False) -> list[str]:
        """The paths of the folders below a folder, or with `shallow` of those right in it."""
        page = await self._call("list_volumes", VolumePage, {"folder": folder}, shallow=shallow)
        return page.folders

    async def set_labels(self, what: Selector, labels: Mapping[str, str | None]) -> None:
        """Sets these labels, and removes those whose value is None."""
        kept = {key: value for key, value in labels.items() if value is not None}
        await self._call("set_labels", None, {"what": what}, set=kept, remove=list(labels))

    async def create_snapshot(
        self, volume: Selector, name: str, *, exist_ok: bool = False
    ) -> SnapshotInfo:
        """Takes a snapshot with every write that has completed."""
        call = "ensure_snapshot" if exist_ok else "create_snapshot"
        return await self._call(call, SnapshotInfo, {"volume": volume, "name": name})

    async def create_snapshot_group(
        self, volumes: Iterable[Selector], name: str | None = None
    ) -> list[SnapshotInfo]:
        """Takes snapshots of several volumes at one moment: all or none.

        Without a common `name`, write each as "VOLUME@name".
        """
        if isinstance(volumes, str):
            raise TypeError(f"volumes must be a list, such as [{volumes!r}]")
        names = [_select(volume) + ("" if name is None else f"@{name}") for volume in volumes]
        return await self._call("create_snapshot_group", list[SnapshotInfo], {"snapshots": names})

    async def rollback(
        self, *snapshots: Selector, force: bool = False, whole_group: bool = False
    ) -> list[RolledBack]:
        """Rolls all these volumes back, or none. What they held goes to the trash."""
        return await self._call(
            "rollback", list[RolledBack], {"snapshots": snapshots},
            force=force, whole_group=whole_group,
        )

    async def restore_from_trash(self, item: TrashItem, new_name: str | None = None) -> str:
        """Brings an item back, and returns its name."""
        which = {"kind": item.kind, "id": item.id}
        return await self._call("restore_from_trash", str, which, name=new_name)

    async def purge_from_trash(self, item: TrashItem) -> None:
        """Deletes an item permanently."""
        await self._call("purge_from_trash", None, {"kind": item.kind, "id": item.id})

    async def nvme_export(
        self, what: Selector, hosts: Iterable[str] = (), *, shared: bool = False,
        chap: bool = False, gateways: Iterable[str] = (), exist_ok: bool = False, wait: bool = True,
    ) -> NvmeExportInfo:
        """Exports a volume over NVMe/TCP, or a snapshot for reading, to the hosts with these NQNs.

        A volume has one host unless it is `shared`. With `chap`, these hosts get secrets.
        `exist_ok` adds all this to an existing export. For `wait`, see wait_for_nvme_export().
        """
        export = await self._call(
            "nvme_export", NvmeExportInfo, {"export": what}, hosts=_names(hosts), shared=shared,
            chap=chap, gateways=_names(gateways), exist_ok=exist_ok,
        )
        return await self.wait_for_nvme_export(export) if wait else export

    async def wait_for_nvme_export(
        self, export: Selector, *, timeout: float = 60
    ) -> NvmeExportInfo:
        """Waits until it serves. After `timeout` seconds this fails, and the export stays."""
        arguments = {"export": export, "timeout": timeout}
        return await self._call("wait_for_nvme_export", NvmeExportInfo, arguments)

    async def create_policy(self, **spec: Any) -> PolicyInfo:
        """Creates a policy. The arguments are the fields of a PolicySpec.

        A `filter` of {} selects all volumes. One whose conditions are empty is refused, because
        a variable that happens to be empty must not let a peer read everything.
        """
        conditions = spec.get("filter")
        if conditions and (conditions.get("tenant") == "" or not any(conditions.values())):
            raise _error("invalid-argument", "a condition of the filter is empty; give it a value")
        return await self._call("create_policy", PolicyInfo, spec)

    async def add_peer(
        self, name: str, token: str, *, addresses: Iterable[str] = (),
        advertised: Iterable[str] = (), wait: bool = True,
    ) -> PeerInfo:
        """Pairs with the cluster that has made the token. For `wait`, see wait_for_peer()."""
        peer = await self._call(
            "add_peer", PeerInfo, {"name": name, "token": token},
            addresses=_names(addresses), advertised=_names(advertised),
        )
        return await self._call("wait_for_peer", PeerInfo, {"name": name}) if wait else peer

    async def mirrors(
        self, *paths: Selector, peer: str | None = None, policy: str | None = None,
        after_id: int = 0, limit: int | None = None,
    ) -> list[MirrorInfo]:
        """The mirrors of these volumes and folders, or all, by the ids of their volumes."""
        return await self._call(
            "list_mirrors", list[MirrorInfo], {"paths": paths, "all": True},
            peer=peer, policy=policy, after_id=after_id, limit=limit,
        )

    async def change_mirrors(
        self, action: MirrorAction, *paths: Selector, peer: str | None = None,
        policy: str | None = None, all: bool = False, force: bool = False, dry_run: bool = False,
        accept_damage: bool = False, name: str = "rehearsal", timeout: float | None = None,
    ) -> list[MirrorChange]:
        """Does what `ogee mirror ACTION` does, and waits for the other site if it must.

        Without paths, peer or policy it needs `all`. After `timeout` seconds it fails as
        "timed-out", and has changed nothing.
        """
        return await self._call(
            "change_mirrors", list[MirrorChange], {"action": action, "paths": paths},
            peer=peer, policy=policy, all=all, force=force, dry_run=dry_run,
            accept_damage=accept_damage, name=name, timeout=timeout,
        )
