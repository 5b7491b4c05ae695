"""What the users of the cluster do. Each `step` checks its own result, and none is retried."""

import hashlib
import json
import random
import threading
import time

import nbd

from harness import MIB
from harness.commands import run
from harness.daemons import Daemon
from harness.waiting import wait_for

REPOSITORY = "--repo main --repo-config /etc/ogee/snapclone.toml"
VOLUME_MIB = 128


def prepare(hosts):
    """Gives a new cluster a pool, a backup repository, `golden@v1` and two hosts for guests."""
    first = hosts[0]
    first.path("/etc/ogee/snapclone.toml").write_text(f"""
        mds = {json.dumps([f"{host.ip}:7000" for host in hosts])}
        [[repository]]
        name = "main"
        url = "file:///srv/backup"\n""")
    first.path("/etc/ogee/host.conf").write_text(
        "OGEE_HOST_OPTIONS=--repo-config /etc/ogee/snapclone.toml\n")
    run(f"mv guest.raw {first.path('/root')}")
    first.run("""ogee pool create default
        install -d -o ogee-service -g ogee-host -m 2750 /srv/backup
        systemctl restart ogee-snapclone
        ogee image import /root/guest.raw golden --format raw
        ogee snapshot create golden@v1""")
    first.task("backup init")
    for host in hosts[:2]:
        host.run("systemctl enable --now ogee-host")
        wait_for("the host's daemon", lambda: host.attempt("ogee host ls").returncode == 0)


class Guest:
    """A VM that boots from a clone of the golden image, and runs a load of `guest-init`."""

    def __init__(self, host, load, cache):
        self.rounds = 0
        host.run(f"ogee clone golden@v1 {load}")
        host.run(f"ogee host attach {load} --socket /run/ogee/{load}.sock")
        # QEMU 9.2 renamed the option.
        usage = run("qemu-system-x86_64 -help")
        reconnect = "reconnect-ms=200" if "reconnect-ms" in usage else "reconnect=1"
        command = f"""nsenter --target {host.pid} --pid qemu-system-x86_64 -accel tcg
            -M q35,memory-backend=mem -m 256 -object memory-backend-memfd,id=mem,size=256M,share=on
            -nodefaults -display none -serial stdio -no-reboot
            -chardev socket,id=disk,path={host.path(f"/run/ogee/{load}.sock")},{reconnect}
            -device vhost-user-blk-pci,chardev=disk
            -kernel {cache}/guest.kernel -initrd {cache}/guest.initrd -append""".split()
        command.append("console=ttyS0 quiet panic=-1 no_timer_check root=/dev/vda rootfstype=ext4 "
                       f"init=/guest-init load={load}")
        self.qemu = Daemon(f"guest-{load}", command)

    def step(self):
        def has_advanced():
            said = self.qemu.said()
            assert self.qemu.poll() is None and "I/O error" not in said, said[-3000:]
            return said.count("SOAK round") > self.rounds

        wait_for(f"a round in {self.qemu.log}", has_advanced)
        self.rounds += 1


class Volume:
    """A volume on NBD, and a copy in memory of what it must hold."""

    def __init__(self, host, name, content):
        self.host, self.name, self.content = host, name, bytearray(content)
        self.lock = threading.Lock()
        host.run(f"ogee nbd attach {name} --socket /run/ogee/{name}.nbd")
        self.nbd = nbd.NBD()
        self.nbd.connect_unix(str(host.path(f"/run/ogee/{name}.nbd")))

    def step(self):
        """Does one random IO. Returns its kind, and the seconds that it took."""
        length = random.choices([512, 4096, 32768, MIB], [10, 70, 17, 3])[0]
        offset = random.randrange(0, len(self.content) - length, min(length, 4096))
        kind = random.choices(["read", "write", "zero"], [45, 50, 5])[0]
        data = random.randbytes(length) if kind == "write" else bytes(length)
        with self.lock:
            began = time.monotonic()
            if kind == "read":
                self.compare(offset, length)
            else:
                self.nbd.pwrite(data, offset) if kind == "write" else self.nbd.zero(length, offset)
                self.content[offset:offset + length] = data
            return kind, time.monotonic() - began

    def compare(self, offset, length):
        is_right = self.nbd.pread(length, offset) == self.content[offset:offset + length]
        assert is_right, f"wrong bytes in {self.name}, within {length} bytes from {offset}"

    def compare_all(self):
        for offset in range(0, len(self.content), MIB):
            self.compare(offset, MIB)

    def snapshot(self, name):
        """Returns what the snapshot must hold."""
        with self.lock:
            self.host.run(f"ogee snapshot create {self.name}@{name}")
            return bytes(self.content)

    def use(self):
        for _ in range(100):
            self.step()

    def compare_and_remove(self):
        self.compare_all()
        self.nbd.shutdown()
        del self.nbd
        self.host.run(f"ogee nbd detach {self.name}; ogee volume rm {self.name} --now")


def full_volume(host, name):
    """It is full from the start, so that its space does not grow."""
    host.run(f"ogee volume create {name} --size {VOLUME_MIB}M")
    volume = Volume(host, name, random.randbytes(VOLUME_MIB * MIB))
    for offset in range(0, len(volume.content), MIB):
        volume.nbd.pwrite(volume.content[offset:offset + MIB], offset)
    return volume


def clone(source):
    """A clone comes and goes. It outlives its snapshot, and is sometimes flattened."""
    host = source.host
    content = source.snapshot("cloned")
    host.run(f"ogee clone {source.name}@cloned clone")
    volume = Volume(host, "clone", content)
    volume.use()
    host.run(f"ogee snapshot rm {source.name}@cloned --now")
    if random.random() < 0.25:
        host.run("ogee volume flatten clone --wait")
    volume.compare_and_remove()


def snapshot_guests(host):
    """Snapshots of the running guests, which are merged away under them."""
    host.run("ogee snapshot create postgres@s files@s")
    time.sleep(20)
    host.run("ogee snapshot rm postgres@s --now; ogee snapshot rm files@s --now")


def back_up_and_restore(source):
    """A backup is restored lazily and used at once. Then the older backups go."""
    host, snapshot = source.host, f"{source.name}@saved"
    older = host.ogee(f"backup ls {REPOSITORY}")
    content = source.snapshot("saved")
    host.task(f"backup create {snapshot}")
    host.run(f"ogee restore {source.name} restored --lazy {REPOSITORY}")
    volume = Volume(host, "restored", content)
    volume.use()
    wait_for("the restore", lambda: not host.ogee("task ls --open"))
    volume.compare_and_remove()
    assert host.ogee(f"checksum {snapshot}")["sha256"] == hashlib.sha256(content).hexdigest()
    host.run(f"ogee snapshot rm {snapshot} --now")
    for backup in older:
        host.task(f"backup rm {backup['backup']}")
    host.task("backup gc")
    failed = [task for task in host.ogee("task ls") if task["state"] == "failed"]
    assert not failed, failed


def move_replicas(host, owner):
    """Drains one of the two disks of `owner`, and lets it fill again."""
    def disks():
        return {d["id"]: d for d in host.ogee("cluster chunkservers") if d["host"] == owner.name}

    disk = random.choice(list(disks()))
    host.run(f"ogee cluster out {disk}")
    while left := disks()[disk]["copysets"]:
        wait_for(f"a replica to leave disk {disk}", lambda: disks()[disk]["copysets"] < left)
    host.run(f"ogee cluster in {disk}")
    wait_for(f"a replica to return to disk {disk}", lambda: disks()[disk]["copysets"])
