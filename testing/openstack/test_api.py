"""Runs the volume API tests of Tempest and of Cinder's plugin for it."""

import collections
import os
import re
import shlex
import shutil
from pathlib import Path

from harness import MIB, Failure
from harness.commands import capture
from openstack.cloud import KEYSTONE, PASSWORD, write


def test_tempest(simple_cloud, pytestconfig):
    """It must run before test_driver.py, because Tempest expects a volume's host to stay the same.
    With a second cinder-volume, Cinder names either of the two."""
    cloud, pattern = simple_cloud, shlex.quote(pytestconfig.getoption("tempest"))
    write("tempest.conf", f"""[DEFAULT]
        log_file = tempest.log
        [oslo_concurrency]
        lock_path = /tmp
        [auth]
        admin_username = admin
        admin_password = {PASSWORD}
        admin_project_name = admin
        admin_domain_name = Default
        [identity]
        uri_v3 = {KEYSTONE}
        [service_available]
        nova = false
        neutron = false
        swift = false
        [compute]
        image_ref = {cloud.add_image(os.urandom(MIB))}
        [compute-feature-enabled]
        volume_multiattach = true
        [volume]
        backend_names = ogee,second
        max_microversion = latest
        vendor_name = Ogee
        storage_protocol = NVMe-TCP
        [volume-feature-enabled]
        backup = false
        multi_backend = true
        manage_volume = true
        volume_revert = true""")
    os.mkdir("suite")
    shutil.copy(Path(__file__).with_name("tempest_suite.py"), "suite/test_suite.py")
    write(".stestr.conf", "[DEFAULT]\ntest_path = suite\ntop_dir = suite\nparallel_class = true")
    done = capture(f"""set -o pipefail; {cloud.inside} TEMPEST_CONFIG_DIR=$PWD \
        stestr run --concurrency 3 {pattern} |& tee results.log""", timeout=7200)
    results = re.findall(r"^\{\d\} (.*) \.\.\. (.*)$", done.stdout, re.MULTILINE)
    for result, count in collections.Counter(result for _, result in results).most_common():
        print(f"{count:5} {result}")
    if done.returncode != 0:
        failed = [name for name, result in results if result == "FAILED"]
        raise Failure("\n".join(["see results.log", *failed]))
