"""The class that Cinder loads. It reads Cinder's records, and leaves the work to `backend`.

The methods' contracts are in Cinder's `cinder/interface/volume_driver.py`.
"""

import functools

from cinder import context as cinder_context
from cinder import coordination, exception, interface, objects, utils
from cinder.common import constants
from cinder.image import image_utils
from cinder.volume import configuration, driver, volume_types, volume_utils
from oslo_config import cfg
from oslo_log import log

import ogee

from . import VERSION, qos
from .backend import Backend, leaving_hosts

LOG = log.getLogger(__name__)
GIB = 1 << 30
# The copy of an image fails if one IO waits this long, as in a full pool.
IO_TIMEOUT_SECONDS = 300
OPTIONS = [
    cfg.ListOpt("ogee_mds", default=[],
                help="The MDS nodes, as host:port. By default those of /etc/ogee/client.conf."),
    cfg.StrOpt("ogee_tls_dir", help="The folder with an operator's certificate."),
    cfg.StrOpt("ogee_folder", default="cinder", help="Ogee's folder for the volumes."),
    cfg.ListOpt("ogee_pools", default=["default"], help="The pools that Cinder may use."),
    cfg.StrOpt("ogee_key", help="The name of the key with which Ogee encrypts new volumes."),
]
cfg.CONF.register_opts(OPTIONS, group=configuration.SHARED_CONF_GROUP)

# Serializes the changes of a volume's export. Otherwise the last detach could end an export that
# another host has just joined.
export_lock = coordination.synchronized("ogee-{volume.id}")


def translated(method):
    """Cinder cleans up only after its own exceptions."""
    @functools.wraps(method)
    def call(*args, **kwargs):
        try:
            return method(*args, **kwargs)
        except (ogee.Error, LookupError, ValueError) as error:
            raise exception.VolumeBackendAPIException(data=reason(error)) from error
    return call


def reason(error):
    return error.strerror if isinstance(error, ogee.Error) else str(error)


def pool_of(host):
    return volume_utils.extract_host(host, "pool")


def attachments_of(volume):
    """The list in `volume` is as old as the request."""
    return objects.VolumeAttachmentList.get_all_by_volume_id(
        cinder_context.get_admin_context(), volume.id)


def limits_of(type_id):
    found = volume_types.get_volume_type_qos_specs(type_id)["qos_specs"]
    specs = found["specs"] if found and found["consumer"] != "front-end" else {}
    if unknown := sorted(specs.keys() - qos.KEYS):
        LOG.warning("Ogee ignores these QoS specs: %s", ", ".join(unknown))
    return qos.limits(specs)


@interface.volumedriver
class OgeeDriver(driver.VolumeDriver):
    """Volumes of an Ogee cluster, which hosts attach over NVMe/TCP."""

    VERSION = VERSION
    SUPPORTS_ACTIVE_ACTIVE = True

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.configuration.append_config_values(OPTIONS)
        self._connected = None

    @staticmethod
    def get_driver_options():
        return OPTIONS

    @property
    def _backend(self):
        """Connects at the first use. Cinder forks after __init__, which a client cannot follow."""
        if not self._connected:
            options = self.configuration
            client = utils.tpool_wrap(ogee).Client(
                ",".join(options.ogee_mds) or None, tls_dir=options.ogee_tls_dir,
                io_timeout=IO_TIMEOUT_SECONDS)
            folder = options.ogee_folder.strip("/")
            self._connected = Backend(client, folder, options.ogee_key, utils.tpool_wrap)
        return self._connected

    @translated
    def check_for_setup_error(self):
        try:
            self._backend.check_access()
        except ogee.Error as error:
            # Tolerate a cluster that is down. Cinder would give up permanently, and after a power
            # cut it may start before Ogee.
            if error.kind not in ("unavailable", "outdated"):
                raise

    def _location(self):
        """Backends with the same location can use each other's volumes."""
        backend = self._backend
        return f"ogee:{backend.client.cluster_id()}:{backend.folder}:{backend.key or ''}"

    def _update_volume_stats(self):
        options = self.configuration
        try:
            location = self._location()
            found = {pool.name: pool for pool in self._backend.client.pools()}
            for name in set(options.ogee_pools) - found.keys():
                LOG.error("Ogee has no pool %s; compare ogee_pools with: ogee pool ls", name)
        except ogee.Error as error:
            LOG.error("Ogee is down: %s", reason(error))
            location, found = None, {}
        pools = [self._pool_stats(name, found.get(name), location) for name in options.ogee_pools]
        self._stats = {
            "volume_backend_name": options.safe_get("volume_backend_name") or "ogee",
            "vendor_name": "Ogee",
            "driver_version": VERSION,
            "storage_protocol": constants.NVMEOF_TCP,
            "backend_state": "up" if location else "down",
            # All servers on one host share that host's access to a volume. This flag keeps Nova
            # from detaching the volume from one of them while it attaches it to another.
            "shared_targets": True,
            # A sparse copy skips zeros. That would leave old data in place, and with dm-crypt the
            # skipped ranges would read as garbage.
            "sparse_copy_volume": False,
            "pools": pools,
        }

    def _pool_stats(self, name, pool, location):
        total = pool.usable_capacity_bytes if pool else 0
        return {
            "pool_name": name,
            "ogee_pool": name,
            "location_info": location,
            "total_capacity_gb": round(total / GIB, 2),
            "free_capacity_gb": round(pool.available_bytes / GIB, 2) if pool else 0,
            "reserved_percentage": self.configuration.reserved_percentage,
            "max_over_subscription_ratio": self.configuration.max_over_subscription_ratio,
            "thin_provisioning_support": True,
            "thick_provisioning_support": False,
            "online_extend_support": True,
            "multiattach": True,
            "QoS_support": True,
            "filter_function": self.get_filter_function(),
            "goodness_function": self.get_goodness_function(),
        }

    def _create(self, volume, source=None):
        wanted = volume.size * GIB, pool_of(volume.host), limits_of(volume.volume_type_id)
        return {"provider_id": self._backend.create(volume, *wanted, source)}

    @translated
    def create_volume(self, volume):
        return self._create(volume)

    @translated
    def create_volume_from_snapshot(self, volume, snapshot):
        return self._create(volume, self._backend.get_snapshot(snapshot))

    @translated
    def create_cloned_volume(self, volume, src_vref):
        try:
            return self._create(volume, self._backend.get(src_vref))
        except ogee.Error as error:
            if error.kind == "limit":
                # Each clone holds a hidden snapshot of its source, and those are limited. This
                # exception makes Cinder replace the cached image.
                raise exception.SnapshotLimitReached(reason(error)) from error
            raise

    @translated
    def delete_volume(self, volume):
        self._backend.delete(volume)

    @classmethod
    def clean_volume_file_locks(cls, volume_id):
        coordination.synchronized_remove(f"ogee-{volume_id}")

    @translated
    def extend_volume(self, volume, new_size):
        if not self._backend.extend(volume, new_size * GIB):
            # Cinder only logs this exception, and still records the new size.
            raise exception.TargetUpdateFailed(volume_id=volume.id)

    @translated
    def create_snapshot(self, snapshot):
        return {"provider_id": self._backend.create_snapshot(snapshot)}

    @translated
    def delete_snapshot(self, snapshot):
        self._backend.delete_snapshot(snapshot)

    @translated
    def revert_to_snapshot(self, context, volume, snapshot):
        self._backend.revert(snapshot, volume.size * GIB)

    def snapshot_revert_use_temp_snapshot(self):
        """A rollback is atomic, and the trash keeps what it replaces."""
        return False

    def backup_use_temp_snapshot(self):
        """A temporary clone costs no more."""
        return False

    @translated
    def retype(self, context, volume, new_type, diff, host):
        found = self._backend.get(volume)
        self._backend.retype(found, pool_of(host["host"]), limits_of(new_type["id"]))
        return True, None

    @translated
    def migrate_volume(self, context, volume, host):
        if host["capabilities"].get("location_info") != self._location():
            return False, None
        self._backend.move(self._backend.get(volume), pool_of(host["host"]))
        return True, None

    @translated
    def copy_image_to_volume(self, context, volume, image_service, image_id, disable_sparse=False):
        with image_utils.temporary_file() as path:
            image_utils.fetch_to_raw(context, image_service, image_id, path,
                                     self.configuration.volume_dd_blocksize, size=volume.size)
            self._backend.write_image(volume, path)

    @translated
    def copy_volume_to_image(self, context, volume, image_service, image_meta):
        with image_utils.temporary_file() as path:
            self._backend.read_image(volume, path)
            volume_utils.upload_volume(context, image_service, image_meta, path, volume)

    def validate_connector(self, connector):
        if not connector.get("nqn"):
            raise exception.InvalidConnectorException(missing="nqn; install nvme-cli on the host")
        # Without multipath, os-brick would connect to only one gateway, and the disk would stop
        # when that gateway does.
        if connector.get("multipath") is False:
            raise exception.InvalidConnectorException(
                missing="multipath; set volume_use_multipath in nova.conf, or "
                        "use_multipath_for_image_xfer in cinder.conf")
        if connector.get("nvme_native_multipath") is False:
            raise exception.InvalidConnectorException(
                missing="nvme_native_multipath; load nvme-tcp, and nvme_core with multipath=Y")

    def create_export(self, context, volume, connector):
        """initialize_connection() does that."""

    def ensure_export(self, context, volume):
        """The MDS keeps exports."""

    def remove_export(self, context, volume):
        """An export ends with its last host. Cinder also calls this while others are attached."""

    @translated
    @export_lock
    def initialize_connection(self, volume, connector, **kwargs):
        self.validate_connector(connector)
        states = [each.attach_status for each in attachments_of(volume)]
        # cinder-backup records no attachment, so recognise its restore by the volume's status.
        alone = states == ["reserved"] or (not states and volume.status == "restoring-backup")
        data = self._backend.attach(volume, connector["nqn"], alone)
        return {"driver_volume_type": "nvmeof", "data": data}

    @translated
    @export_lock
    def terminate_connection(self, volume, connector, **kwargs):
        connectors = [each.connector for each in attachments_of(volume) if each.connector]
        recorded = [each.get("nqn") for each in connectors]
        self._backend.detach(volume, leaving_hosts(connector, connectors), recorded)

    @translated
    def manage_existing_get_size(self, volume, existing_ref):
        if "source-name" not in existing_ref:
            raise exception.ManageExistingInvalidReference(
                existing_ref=existing_ref, reason="give the volume's name as source-name")
        return -(-self._backend.manageable(volume, existing_ref["source-name"]).size_bytes // GIB)

    @translated
    @coordination.synchronized("ogee-manage")
    def manage_existing(self, volume, existing_ref):
        size = self.manage_existing_get_size(volume, existing_ref) * GIB
        wanted = size, pool_of(volume.host), limits_of(volume.volume_type_id)
        return {"provider_id": self._backend.manage(volume, existing_ref["source-name"], *wanted)}

    @translated
    def unmanage(self, volume):
        self._backend.unmanage(volume)
