"""The driver's backend on a real cluster with a gateway, as tenant `cloud`, without Cinder.

testing/process/tests/process/sdk.rs runs this. The argument is the tenant's TLS folder.
"""

import doctest
import os
import sys
import unittest
import uuid
from pathlib import Path
from types import SimpleNamespace

import ogee
from ogee_cinder import qos
from ogee_cinder.backend import Backend, leaving_hosts

MIB = 1 << 20
UNLIMITED = qos.limits({})
ANN, BOB = "nqn.2026-01.example:ann", "nqn.2026-01.example:bob"
admin, tenant = ogee.Client(), ogee.Client(tls_dir=sys.argv.pop())
backend = Backend(tenant, "cloud")


def record(provider_id=None):
    return SimpleNamespace(name_id=str(uuid.uuid4()), provider_id=provider_id)


def create(source=None):
    volume = record()
    volume.provider_id = backend.create(volume, MIB, "default", UNLIMITED, source)
    return volume


def snapshot_of(volume):
    snapshot = SimpleNamespace(id=str(uuid.uuid4()), volume=volume, provider_id=None)
    snapshot.provider_id = backend.create_snapshot(snapshot)
    return snapshot


def write(volume, data, offset=0):
    with open("image", "wb") as file:
        file.seek(offset)
        file.write(data)
    backend.write_image(volume, "image")


def content(volume):
    backend.read_image(volume, "image")
    return Path("image").read_bytes().rstrip(b"\0")


def hosts(volume):
    return {host.nqn for host in admin.nvme_export_info(backend.get(volume)).hosts}


class Checks(unittest.TestCase):
    def test_qos_specs_become_limits(self):
        self.assertEqual(doctest.testmod(qos).failed, 0)

    def test_a_record_follows_its_volume_and_spares_the_next_of_that_name(self):
        volume = create()
        before = backend.get(volume)
        admin.rename_volume(before, "cloud/renamed")
        outsider = admin.create_volume(before.path, MIB)
        self.assertEqual(backend.get(volume).id, before.id)
        admin.delete_volume(before, permanently=True)
        backend.delete(volume)
        self.assertEqual(admin.volume(before.path).id, outsider.id)

    def test_deleting_a_record_with_an_inherited_id_spares_the_source(self):
        source = create()
        backend.delete(record(source.provider_id))
        self.assertTrue(backend.find(source))

    def test_what_is_out_of_reach_does_not_count_as_deleted(self):
        self.assertRaises(LookupError, backend.delete, record("0123456789abcdef-1"))
        foreign = record(admin.create_volume("other/v", MIB).disk_id)
        self.assertRaises(ogee.Error, Backend(tenant, "other").delete, foreign)

    def test_what_cinder_never_heard_of_is_found_by_a_repeat_and_by_a_deletion(self):
        volume = record()
        wanted = volume, MIB, "default", UNLIMITED
        self.assertEqual(backend.create(*wanted), backend.create(*wanted))
        self.assertRaises(ogee.AlreadyExistsError, backend.create, *wanted, backend.get(create()))
        snapshot = snapshot_of(volume)
        self.assertEqual(backend.create_snapshot(snapshot), snapshot.provider_id)
        snapshot.provider_id = None
        backend.delete_snapshot(snapshot)
        self.assertEqual(backend.get(volume).snapshots, 0)
        backend.delete(volume)
        self.assertIsNone(backend.find(volume))

    def test_a_refused_type_changes_nothing(self):
        volume = record()
        too_low = qos.limits({"total_bytes_sec": "1"})
        self.assertRaises(ogee.Error, backend.create, volume, MIB, "default", too_low)
        self.assertIsNone(backend.find(volume))
        found, limits = backend.get(create()), qos.limits({"total_iops_sec": "100"})
        self.assertRaises(ogee.Error, backend.retype, found, "missing", limits)
        self.assertEqual(admin.volume(found).limits, {})

    def test_a_clone_outlives_its_source_and_a_new_image_leaves_nothing_of_it(self):
        volume, data = create(), os.urandom(70_000) + b"!"
        write(volume, data)
        snapshot = snapshot_of(volume)
        clone = create(backend.get_snapshot(snapshot))
        for _ in range(2):
            backend.delete_snapshot(snapshot)
            backend.delete(volume)
        self.assertEqual(content(clone), data)
        write(clone, b"new", 8192)
        self.assertEqual(content(clone), bytes(8192) + b"new")

    def test_an_encrypted_backend_makes_no_plain_clone(self):
        keyed = ogee.Client(keys={"k": os.urandom(32).hex()})
        encrypted, volume = Backend(keyed, "cloud", "k"), record()
        with self.assertRaisesRegex(ValueError, "not encrypted"):
            encrypted.create(volume, MIB, "default", UNLIMITED, backend.get(create()))
        encrypted.create(volume, MIB, "default", UNLIMITED)
        self.assertEqual(backend.get(volume).key, "k")
        with self.assertRaisesRegex(ValueError, "not encrypted"):
            encrypted.create(create(), MIB, "default", UNLIMITED)

    def test_a_creation_is_repeated_after_cinder_has_grown_its_result(self):
        volume = create()
        backend.extend(volume, 2 * MIB)
        self.assertEqual(backend.create(volume, MIB, "default", UNLIMITED), volume.provider_id)

    def test_a_first_attach_shuts_out_a_host_that_cinder_has_forgotten(self):
        volume = create()
        [nqn] = {backend.attach(volume, ANN, alone=True)["target_nqn"] for _ in range(2)}
        self.assertNotEqual(backend.attach(volume, BOB, alone=True)["target_nqn"], nqn)
        self.assertEqual(hosts(volume), {BOB})

    def test_a_connector_names_the_host_that_leaves_or_is_refused(self):
        ann, bob = {"host": "ann.example", "nqn": ANN}, {"host": "bob.example", "nqn": BOB}
        self.assertEqual(leaving_hosts({"host": "ann.example"}, [ann, bob]), [ANN])
        self.assertEqual(leaving_hosts(ann, [ann, ann]), [])
        for vague in {"host": "ann"}, {"initiator": "iqn.ann"}:
            self.assertRaises(ValueError, leaving_hosts, vague, [ann])

    def test_an_export_lasts_from_the_first_host_to_the_last(self):
        volume = create()
        [nqn] = {backend.attach(volume, host)["target_nqn"] for host in (ANN, ANN, BOB)}
        self.assertTrue(backend.extend(volume, 2 * MIB))
        self.assertRaises(ogee.Error, backend.detach, volume, [f"{ANN}-typo"], [ANN, BOB])
        for leaving in ([f"{ANN}-never", ANN], [ANN], []):
            backend.detach(volume, leaving, recorded=[f"{ANN}-never"])
            self.assertEqual(hosts(volume), {BOB})
        for _ in range(2):
            backend.detach(volume, [BOB])
            self.assertFalse(backend.get(volume).attached)
        self.assertNotEqual(backend.attach(volume, ANN)["target_nqn"], nqn)
        backend.detach(volume, None)
        self.assertRaises(ogee.NotFoundError, hosts, volume)

    def test_a_revert_ends_a_forgotten_export_and_keeps_the_size(self):
        volume = create()
        snapshot = snapshot_of(volume)
        write(volume, b"later")
        backend.extend(volume, 2 * MIB)
        backend.attach(volume, ANN)
        backend.revert(snapshot, 2 * MIB)
        self.assertEqual((content(volume), backend.get(volume).size_bytes), (b"", 2 * MIB))

    def test_a_living_writer_keeps_its_volume(self):
        volume = create()
        with admin.open(backend.get(volume), write=True) as disk:
            self.assertRaises(ogee.Error, backend.delete, volume)
            self.assertRaises(ogee.Error, backend.attach, volume, ANN)
            disk.write(bytes(512), 0)

    def test_a_volume_has_one_record(self):
        first, second = create(), record()
        wanted = backend.get(first).path, MIB, "default", UNLIMITED
        self.assertRaises(ValueError, backend.manage, second, *wanted)
        backend.delete(second)
        backend.unmanage(first)
        self.assertEqual(backend.manage(second, *wanted), first.provider_id)
        second.provider_id = first.provider_id
        backend.delete(first)
        self.assertTrue(backend.find(second))


unittest.main()
