"""What Cinder's calls do in the cluster. It imports nothing of Cinder, and keeps no state.

A `volume` is Cinder's record, with `name_id` and `provider_id`. A `snapshot` has `id`,
`provider_id` and `volume`. Sizes are in bytes. Calls raise ogee.Error, ValueError or LookupError.

Invariants:
- Every change can be repeated, also after a crash in its middle.
- `provider_id` is a disk id. A name counts only while Cinder has not stored that id.
- The caller runs one change of a volume's export at a time.
"""

import errno
import os
import threading
import time
from contextlib import suppress

import ogee

# The label that links a volume to Cinder's record. Its value is the record's `name_id`.
LABEL = "cinder/volume"
# The label with the disk id of the volume's source. Unlike the volume's parent, it survives a move
# to another pool.
SOURCE_LABEL = "cinder/source"
COPY_BYTES = 4 << 20
# How long to wait for the gateways to apply a change. Cinder's API gives up on an attach after 60
# s.
GATEWAY_SECONDS = 45
# The limit on concurrent pool moves, and on concurrent image copies. Each blocks one of eventlet's
# 20 threads, and attaches need the rest.
LONG_CALLS_MAX = 6


class Backend:
    """The volumes of one folder. With `key`, all new ones are encrypted.

    `unblock` wraps an object so that its calls do not stop green threads.
    """

    def __init__(self, client, folder, key=None, unblock=lambda blocking: blocking):
        self.client, self.folder, self.key, self._unblock = unblock(client), folder, key, unblock
        self._moves = threading.Semaphore(LONG_CALLS_MAX)
        self._copies = threading.Semaphore(LONG_CALLS_MAX)

    def check_access(self):
        """Fails unless the certificate reaches the folder."""
        unless_missing(self.client.volume, f"{self.folder}/volume-none")

    def _path(self, volume):
        return f"{self.folder}/volume-{volume.name_id}"

    def _by_id(self, look_up, disk_id):
        selector = self.client.resolve_disk(disk_id)
        if selector is None:
            # Fail instead of returning None, or the volume would count as deleted or detached.
            raise LookupError(f"{disk_id} belongs to another cluster; check ogee_mds, or if it was "
                              "restored here, see: ogee volume adopt --help")
        # For a tenant, "denied" may mean that the id no longer exists. But an expired certificate
        # is denied everything, so check the certificate. Try twice, because it may be renewed
        # between two calls.
        for _ in range(2):
            try:
                return unless_missing(look_up, selector)
            except ogee.Error as error:
                if error.kind != "denied":
                    raise
            self.check_access()
        return None

    def find(self, volume):
        """The VolumeInfo of a record, or None if it is gone."""
        if volume.provider_id:
            found = self._by_id(self.client.volume, volume.provider_id)
            # Check the label, because the record of a cached image starts out with its source's id.
            # If the clone fails, Cinder deletes that record, which must not delete the source.
            if not found or may_belong(found, volume):
                return found
        # Check the label here too, because a volume keeps its name when another record takes it
        # over.
        found = unless_missing(self.client.volume, self._path(volume))
        return found if found and may_belong(found, volume) else None

    def get(self, volume):
        """Like find(), but it must exist."""
        return required(self.find(volume), f"volume {volume.name_id}")

    def find_snapshot(self, snapshot):
        """The SnapshotInfo of a record, or None if it is gone."""
        name = f"snapshot-{snapshot.id}"
        if snapshot.provider_id:
            return self._by_id(self.client.snapshot, snapshot.provider_id)
        volume = self.find(snapshot.volume)
        return volume and unless_missing(self.client.snapshot, f"id:{volume.id}@{name}")

    def get_snapshot(self, snapshot):
        """Like find_snapshot(), but it must exist."""
        return required(self.find_snapshot(snapshot), f"snapshot {snapshot.id}")

    def create(self, volume, size, pool, limits, source=None):
        """Creates zeros, or a clone of a VolumeInfo or SnapshotInfo. Returns its disk id."""
        path = self._path(volume)
        labels = {LABEL: volume.name_id, SOURCE_LABEL: source.disk_id if source else "none"}
        if source and self.key:
            is_snapshot = isinstance(source, ogee.SnapshotInfo)
            self._check_key(self.client.volume(f"id:{source.volume_id}") if is_snapshot else source)
        try:
            if source:
                made = self.client.clone_volume(source, path, size_bytes=size, labels=labels)
            else:
                made = self.client.create_volume(path, size, pool=pool, encrypt=self.key,
                                                 labels=labels)
        except ogee.AlreadyExistsError:
            earlier = self.client.volume(path)
            if not labels.items() <= earlier.labels.items():
                raise
            # The earlier attempt may have run on another backend that has the same folder but no
            # key.
            self._check_key(earlier)
            # Never shrink: for its image cache, Cinder begins each attempt with the size of the
            # image.
            size = max(size, earlier.size_bytes)
            self.retype(self.client.resize_volume(earlier, size), pool, limits)
            return earlier.disk_id
        try:
            self.retype(made, pool, limits)
        except Exception:
            # Delete the volume, because Cinder may try another backend and forget this one.
            with suppress(ogee.Error):
                self.client.delete_volume(made)
            raise
        return made.disk_id

    def _check_key(self, found):
        if self.key and not found.key:
            raise ValueError(f"{found.path} is not encrypted, but ogee_key is set; copy its data "
                             "into a new volume")

    def delete(self, volume):
        """Moves a volume to the trash. Its clones keep their data."""
        if found := self.find(volume):
            self._release(found)
            self.client.delete_volume(found)

    def _release(self, found):
        """Ends an export or a copy that a crash has left. Fails if either is still in use."""
        if found.attached:
            unless_missing(self.client.nvme_unexport, found)
            self.client.detach_volume(found)

    def extend(self, volume, size):
        """Grows a volume. Returns False if its hosts may not see that yet."""
        found = self.get(volume)
        self.client.resize_volume(found, max(size, found.size_bytes))
        # Wait for the gateways to see the new size, because os-brick asks for it only once.
        with suppress(ogee.Error):
            export = unless_missing(self._wait_for_gateways, found)
            return not export or export.serving
        return False

    def create_snapshot(self, snapshot):
        """Returns its disk id."""
        volume, name = self.get(snapshot.volume), f"snapshot-{snapshot.id}"
        return self.client.create_snapshot(volume, name, exist_ok=True).disk_id

    def delete_snapshot(self, snapshot):
        """Moves a snapshot to the trash. Its clones keep their data."""
        if found := self.find_snapshot(snapshot):
            self.client.delete_snapshot(found)

    def revert(self, snapshot, size):
        """Rolls a volume back. Unlike Ogee's rollback, this keeps the size."""
        found = self.get_snapshot(snapshot)
        self._release(self.get(snapshot.volume))
        self.client.rollback(found)
        self.extend(snapshot.volume, size)

    def retype(self, found, pool, limits):
        """Gives a VolumeInfo these limits and this pool, or neither. IO continues."""
        self.client.set_limits(found, **limits)
        try:
            self.move(found, pool)
        except ogee.Error:
            self.client.set_limits(found, **{name: {"rate": 0} for name in limits} | found.limits)
            raise

    def move(self, found, pool):
        """Returns when a VolumeInfo is in this pool. IO continues."""
        if found.pool == pool and not found.moving_to:
            return
        with self._moves, suppress(ogee.AlreadyExistsError):
            task = self.client.start_move(found, pool)
            try:
                self.client.wait_for_move(task)
            except ogee.Error:
                self.client.cancel_task(task)
                raise

    def attach(self, volume, host, alone=False):
        """Lets in the host with this NQN. Returns the connection properties for os-brick.

        With `alone`, Cinder knows no other host. One that it has forgotten may still hold writes,
        so it is shut out. This fails if it is connected.
        """
        found = self.get(volume)
        before = unless_missing(self.client.nvme_export_info, found)
        if not before or (alone and any(each.nqn != host for each in before.hosts)):
            self._release(found)
            before = None
        # Always share the export, because a live migration has two hosts. Cinder decides whether a
        # second host may attach.
        self.client.nvme_export(found, [host], shared=True, exist_ok=True, wait=False)
        export = self._wait_for_gateways(found)
        if not export.serving:
            # Undo the attach, because Cinder forgets the connector of a failed attach and would
            # never detach it.
            if not before or all(each.nqn != host for each in before.hosts):
                self.detach(volume, [host])
            why = export.problem or "see: ogee nvme gateway ls"
            raise LookupError(f"no gateway serves {found.path}; {why}")
        paths = sorted(export.paths, key=lambda path: (not path.owner, not path.up))
        return {
            "target_nqn": export.nqn, "vol_uuid": export.uuid, "host_nqn": host, "discard": True,
            "portals": [(path.address, path.port, "tcp") for path in paths],
        }

    def _wait_for_gateways(self, found):
        deadline = time.monotonic() + GATEWAY_SECONDS
        while True:
            export = self.client.nvme_export_info(found)
            if export.serving or time.monotonic() > deadline:
                return export
            time.sleep(0.2)

    def detach(self, volume, hosts, recorded=()):
        """Shuts out these hosts, or with None all. When it returns, no write of theirs can land.

        The export ends with its last host. One that it has never had is refused as a typo, unless
        it is among the NQNs that Cinder has `recorded`.
        """
        found = self.find(volume)
        export = found and unless_missing(self.client.nvme_export_info, found)
        if not export:
            if found and not found.attached:
                # Fence again, because an earlier attempt may have ended the export while a copyset
                # was down.
                self.client.detach_volume(found)
        elif hosts is None or all(each.nqn in hosts for each in export.hosts):
            self.client.nvme_unexport(export, force=True)
        else:
            for host in hosts:
                try:
                    self.client.nvme_change(export, disallow=[host])
                except ogee.Error as error:
                    # A recorded host may be missing from the export, because a forced detach ends
                    # the whole export while Cinder keeps the other attachments.
                    if error.kind != "invalid-argument" or host not in recorded:
                        raise

    def manageable(self, volume, name):
        """The VolumeInfo of a volume in the folder, if this record may take it over."""
        found = self.client.volume(f"{self.folder}/{name.removeprefix(f'{self.folder}/')}")
        if (record := found.labels.get(LABEL, volume.name_id)) != volume.name_id:
            raise ValueError(f"{found.path} belongs to Cinder's volume {record}; only if that is "
                             f"deleted: ogee volume label {found.path} --remove {LABEL}")
        if found.attached or found.owner:
            raise ValueError(f"{found.path} is in use; see: ogee volume show {found.path}")
        if found.sector_bytes != 512:
            raise ValueError(f"{found.path} has sectors of 4 KiB; the driver needs 512 bytes")
        self._check_key(found)
        return found

    def manage(self, volume, name, size, pool, limits):
        """Takes over a volume, and returns its disk id.

        It keeps its name, so deleting the record of a failed attempt does not delete it.
        """
        found = self.manageable(volume, name)
        self.retype(found, pool, limits)
        self.client.resize_volume(found, size)
        self.client.set_labels(found, {LABEL: volume.name_id})
        return found.disk_id

    def unmanage(self, volume):
        """Leaves a volume to others."""
        if found := self.find(volume):
            self._release(found)
            self.client.set_labels(found, {LABEL: None})

    def write_image(self, volume, path):
        """Replaces the whole content of a volume with a raw file."""
        found = self.get(volume)
        self._release(found)
        with self._copies, self._unblock(self.client.open(found, write=True)) as disk:
            self._unblock(copy_in)(path, disk)

    def read_image(self, volume, path):
        """Copies a volume into a sparse raw file."""
        with self._copies, self._unblock(self.client.open(self.get(volume))) as disk:
            self._unblock(copy_out)(disk, path)


def may_belong(found, volume):
    return found.labels.get(LABEL, volume.name_id) == volume.name_id


def leaving_hosts(connector, attached):
    """The NQNs that a detach shuts out, or None for all. `attached` still has its connector."""
    if not connector:
        return None
    # In a forced detach, an admin may give only the host's name.
    field = "nqn" if connector.get("nqn") else "host"
    same = [each for each in attached if each.get(field) == connector.get(field)]
    if field == "host" and attached and not same:
        # Refuse, or Cinder would forget an attachment whose host can still write.
        names = ", ".join(sorted({str(each.get("host")) for each in attached}))
        raise ValueError(f"the connector needs an nqn, or one of these as its host: {names}")
    if len(same) > 1:
        return []
    return list({each["nqn"] for each in [connector, *same] if each.get("nqn")})


def unless_missing(call, what):
    try:
        return call(what)
    except ogee.NotFoundError:
        return None


def required(found, what):
    if not found:
        raise LookupError(f"{what} is not in the cluster; see: ogee trash ls")
    return found


def pieces(start, end):
    return ((at, min(COPY_BYTES, end - at)) for at in range(start, end, COPY_BYTES))


def data_ranges(fd):
    end = 0
    try:
        while True:
            start = os.lseek(fd, end, os.SEEK_DATA)
            end = os.lseek(fd, start, os.SEEK_HOLE)
            yield start, end
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise


def copy_in(path, disk):
    for extent in list(disk.allocated()):
        disk.discard(offset=extent.offset, length=extent.length)
    with open(path, "rb") as file:
        for start, end in data_ranges(file.fileno()):
            for offset, length in pieces(start, end):
                data = os.pread(file.fileno(), length, offset)
                disk.write(data + bytes(-length % disk.sector_bytes), offset)


def copy_out(disk, path):
    with open(path, "wb") as file:
        file.truncate(disk.size_bytes)
        for extent in disk.allocated():
            for offset, length in pieces(extent.offset, extent.offset + extent.length):
                file.seek(offset)
                file.write(disk.read(length, offset))
