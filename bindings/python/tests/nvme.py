"""Exports over NVMe/TCP. testing/process/tests/process/sdk.rs runs it with two gateways."""

import ogee


def kind_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ogee.Error as error:
        return error.kind


client = ogee.Client()
names = [gateway.name for gateway in client.nvme_gateways()]
volume = client.create_volume("p", 1 << 20)
first = client.nvme_export(volume, "nqn.a", chap=True, gateways=names[1:])
assert first.serving and first.owner == first.paths[0].gateway == names[1]
assert client.volume(volume).nvme_export == first.id
connection = client.nvme_connection(first, "nqn.a")
assert connection.secret in connection.command and "DHHC" not in repr((connection, first))

assert len(client.nvme_change(first, gateways=names).paths) == 2
client.nvme_change(volume, shared=True)
client.wait_for_nvme_export(client.nvme_change(volume, allow=["nqn.a", "nqn.b"]))
assert client.nvme_connection(first, "nqn.a").secret == connection.secret
assert [host.nqn for host in client.nvme_change("p", disallow="nqn.a").hosts] == ["nqn.b"]
client.nvme_change(first, allow="nqn.c", disallow="nqn.b")
assert [host.nqn for host in client.wait_for_nvme_export(first).hosts] == ["nqn.c"]
assert kind_of(client.forget_nvme_gateway, "none") == "not-found"

# A repeated call must not hit the volume's next export.
client.nvme_unexport(first)
second = client.nvme_export(volume, wait=False)
assert kind_of(client.nvme_unexport, first) == "not-found"
assert client.nvme_export_info(volume).nqn == second.nqn != first.nqn

client.nvme_export(client.create_snapshot(volume, "s"), ["nqn.a", "nqn.b"])
assert [(e.snapshot, e.read_only) for e in client.nvme_exports()] == [(None, False), ("s", True)]
assert [e.snapshot for e in client.nvme_exports(after_id=second.id, limit=1)] == ["s"]

# An exported snapshot stops the whole deletion before it begins.
assert kind_of(client.delete_volume, volume, force=True, with_snapshots=True) == "attached"
assert client.volume("p").nvme_export == second.id
