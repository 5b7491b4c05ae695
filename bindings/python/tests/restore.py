"""Restores the backup of `v` twice, so slowly that both volumes stay lazy."""

import ogee

with ogee.Client() as client:
    for name in ["for-c", "for-python"]:
        task = client.start_restore("main", "v", "new", lazy=True, throttle=1)
        volume = client.rename_volume(client.wait_for_restore(task), name)
        assert client.wait_for_restore(task).id == volume.id
        client.create_snapshot(volume, "s")
