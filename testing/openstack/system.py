"""One Debian 13 with OpenStack from PyPI. It is the services' chroot, and the guest's disk."""

import hashlib
import os
import sys

from harness import ROOT, debian, linux
from harness.commands import run

DEBIAN = ("dmidecode iproute2 kmod mariadb-client-core mariadb-server-core memcached nvme-cli "
          "procps python3 qemu-utils rabbitmq-server sudo")
PYPI = ("cinder==29.0.0 cinder-tempest-plugin==1.23.0 glance==33.0.0 gunicorn==27.0.1 "
        "keystone==30.0.0 nova==34.0.0 os-brick==7.3.0 pymysql python-memcached tempest==47.0.0 "
        # WebOb needs this on Python 3.13, which a pip on an older Python does not see.
        "legacy-cgi")
PACKAGES = "usr/local/lib/python3.13/dist-packages"


def make(new, scratch):
    root = new / "root"
    debian.bootstrap(root, "trixie", DEBIAN.split())
    # This machine's pip knows its index. `wheel` builds what has only sources.
    run(f"""cd {scratch}; {sys.executable} -m venv venv
        venv/bin/pip wheel --quiet --wheel-dir wheels pip setuptools {PYPI}
        venv/bin/pip download --quiet --python-version 3.13 --only-binary :all: \
            --find-links wheels --dest {root}/wheels pip setuptools {PYPI}
        cd {root}; chroot . python3 $(echo wheels/pip-*.whl)/pip --isolated install --quiet \
            --break-system-packages --no-index --no-deps wheels/*
        rm -r wheels {PACKAGES}/{{cinder,glance,keystone,nova}}/tests""", timeout=None)
    linux.make_image(root, new / "root.img")


def installed():
    """The folder with `root` and `root.img`."""
    name = hashlib.sha256(f"{DEBIAN} {PYPI}".encode()).hexdigest()[:12]
    return linux.cached(f"openstack-{name}", make)


def mount(library):
    """Mounts a copy that has the SDK and the driver, and shares the current folder.

    Returns the words before a command that runs there.
    """
    root, here = debian.overlay("system", installed() / "root").absolute(), os.getcwd()
    run(f"""cd {root}; mkdir -p .{here}
        for folder in /proc /sys /dev {here}; do mount --bind $folder .$folder; done
        mount -t tmpfs none dev/shm; hostname controller
        echo 127.0.0.1 localhost controller >etc/hosts
        cp -r {ROOT}/bindings/python/ogee {PACKAGES}; cp {library} {PACKAGES}/ogee/_ogee.abi3.so
        cp -r {ROOT}/integrations/cinder driver""")
    inside = (f"chroot {root} env -i -C {here} HOME=/root LANG=C.UTF-8 "
              "PATH=/usr/local/bin:/usr/sbin:/usr/bin")
    run(f"{inside} pip install --break-system-packages --no-deps --no-build-isolation /driver")
    return inside
