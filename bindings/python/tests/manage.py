"""Tenants, owners, keys and listings. The cluster has a host h1, and has invited paula."""

import os
from contextlib import suppress
from pathlib import Path

import ogee


def kind_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ogee.Error as error:
        return error.kind


client = ogee.Client()
limits = {"iops": {"rate": 500}}
tenant = client.set_tenant("u", volumes=1, ceiling=limits)
assert client.tenants() == [tenant] == [client.set_tenant("u", **vars(tenant.quota))]
volume = client.create_volume("u/a", 512, limits=limits)
assert volume.limits == client.volume(volume).ceiling == limits
assert kind_of(client.create_volume, "u/b", 512) == "limit"
assert client.delete_volume(volume).until_unix_ms == client.trash()[-1].until_unix_ms
assert kind_of(client.remove_tenant, "u") == "in-use"
client.purge_from_trash(client.trash()[-1])
client.remove_tenant("u")
[invitation] = [it for it in client.invitations() if "paula" in it.principal]
client.cancel_invitation(invitation.id)
assert invitation not in client.invitations()

a, b, _ = [client.create_volume(path, 512) for path in ["p/a", "p/b", "p/d/e"]]
assert client.list_volumes("p", after=a.path, limit=1) == [b]
assert client.list_volumes("p", shallow=True) == [a, b]
assert client.list_folders("p") == ["p/d"]
assert client.resolve_disk(a.disk_id) == f"id:{a.id}"
assert a.disk_id.startswith(client.cluster_id()[:16])
x, y = client.create_snapshot_group(["p/a@x", "p/b@y"])
assert client.list_snapshots(after_id=x.id - 1, limit=1) == client.snapshots(a)
assert client.share_snapshot(x, True).shared and client.snapshot(x).shared
assert client.resize_volume(b, 1024).size_bytes == 1024
[done] = client.rollback(y)
assert (done.volume.size_bytes, done.undo) == (512, client.trash()[-1].snapshot)
assert client.delete_snapshot(y, permanently=True).until_unix_ms == 0
assert client.cancel_flatten(client.flatten(client.clone_volume(x, "p/c"))).path == "p/c"

client.assign_volume(a, add="h1")
disk = ogee.Client(tls_dir="h1").open(a, write=True)
assert kind_of(client.assign_volume, a, remove=["h1"]) == "attached"
client.evict_host(a, "h1")
assert client.volume(a).hosts == []
with suppress(ogee.Error):
    disk.close()
with client.open(b, write=True) as disk:
    disk.resize(1024)
    disk.write(b"x" * 1024, 0)
    disk.discard(offset=0, length=512)
    disk.flush()
    assert disk.id == b.id and disk.read(1024, 0) == bytes(512) + b"x" * 512
    assert str(os.getpid()) in client.detach_volume(b, force=True)

one, two = [{"kind": "claim", "id": name, "name": name} for name in ["one", "two"]]
assert client.hand_over(b, one).owner == one
assert kind_of(client.ensure_owner, b, two) == "in-use"
client.hand_over(b, None)
assert client.ensure_owner(b, two).owner == two

key = "ab" * 32
secret = client.with_key("p", key).create_volume("secret", 512, encrypt="p")
Path("p.key").touch(0o600)
Path("p.key").write_text(key)
assert kind_of(client.open, secret) == "needs-key"
ogee.Client(key_dir=".").open(secret).close()
ogee.Client(key_command=f"echo {key}").open(secret).close()
