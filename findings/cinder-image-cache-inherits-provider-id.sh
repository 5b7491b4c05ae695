#!/bin/bash
# If Cinder cannot clone a volume for its image cache, it asks the driver to delete a record that
# has the `provider_id` of the user's volume.
#
# Cinder 29.0.0 makes the cache's record as a copy of the user's, with `provider_id` and
# `provider_location`. Only a clone that succeeds replaces them. So a driver that deletes by the id
# that it has returned deletes the wrong volume, which Cinder still calls available. This prints:
#
#   delete_volume: record image-debian, provider_id lun-of-user
#   the user's volume is available
#
# Installs Cinder in a temporary folder (Python 3.11 or later) and fails if this has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install --quiet --no-compile cinder==29.0.0
cat >cinder.conf <<END
[DEFAULT]
transport_url = fake:/
state_path = $dir
[database]
connection = sqlite:///$dir/db
END
cat >try.py <<'END'
from cinder import monkey_patch
monkey_patch.patch()
from cinder import objects
objects.register_all()
from cinder import context, coordination, exception, rpc
from cinder.common.config import CONF
from cinder.volume import driver, manager, volume_types


class Driver(driver.VolumeDriver):
    def create_volume(self, volume):
        return {"provider_id": f"lun-of-{volume.display_name}"}

    def create_cloned_volume(self, volume, source):
        raise exception.VolumeBackendAPIException(data="the pool is full")

    def delete_volume(self, volume):
        print(f"delete_volume: record {volume.display_name}, provider_id {volume.provider_id}")

    def remove_export(self, context, volume):
        pass

    def get_volume_stats(self, refresh=False):
        return {}


CONF(["--config-file", "cinder.conf"])
rpc.init(CONF)
coordination.COORDINATOR.start()
service = manager.VolumeManager("__main__.Driver", host="host")
service.driver.set_initialized()
service.stats["pools"] = {}
admin = context.RequestContext("user", "project", is_admin=True)
volume = objects.Volume(
    admin, display_name="user", size=1, host="host#pool", status="creating", project_id="project",
    attach_status="detached", volume_type_id=volume_types.get_default_volume_type()["id"])
volume.create()
service.create_volume(admin, volume)
# The step that follows the download of an image that is not in the cache yet.
service._clone_image_volume(admin, volume, {"id": "debian"})
volume.refresh()
print("the user's volume is", volume.status)
END
venv/bin/cinder-manage --config-file cinder.conf db sync &>log || { cat log; exit 1; }
venv/bin/python try.py 2>log | tee said || { cat log; exit 1; }
grep -qx 'delete_volume: record image-debian, provider_id lun-of-user' said &&
    grep -q 'is available$' said || { echo 'Cinder has changed'; exit 1; }
