"""Clones an image, writes to the clone, takes a snapshot and lists what changed."""

import ogee

with ogee.Client() as client:
    image = client.create_volume("golden", 1 << 30, exist_ok=True)
    base = client.create_snapshot(image, "v1", exist_ok=True)
    clone = client.clone_volume(base, "from-python")

    with client.open(clone, write=True) as disk:
        disk.write(b"x" * 4096, 8192)

    with client.open(client.create_snapshot(clone, "first")) as snapshot:
        for extent in snapshot.changes_since(base):
            print(extent.length, "bytes changed at", extent.offset)
