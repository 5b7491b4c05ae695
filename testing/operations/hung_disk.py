"""A disk hangs under a chunkserver that keeps running. Guests go on, and status says so.

Each disk is a loop device whose file is in a file system that can be frozen. Then the page
cache works, and only requests to the device hang, as with a dying drive.
"""

import subprocess

from hosts import Guest, Host, attempt, begin_faults, ogee, say, scenario, sh, wait_for


def use_every_copyset(guest, pattern, verbs=("write", "read")):
    """The watchdog ends the test if this hangs. Writes of 1 MiB bypass the log."""
    ranges = [f"{16 * chunk}M 1M" for chunk in range(12)] + ["200M 4k"]
    commands = [f"-c{verb} -P {pattern} {where}" for verb in verbs for where in ranges]
    subprocess.run(["qemu-io", "-f", "raw", *commands, guest.uri], check=True, capture_output=True)


def story():
    hosts = [Host(number, 1) for number in (1, 2, 3)]
    for host in hosts:
        drive = host.name
        sh(f"""mkdir {drive}; truncate -s 3G {drive}.img; mkfs.ext4 -q {drive}.img
            mount {drive}.img {drive}; truncate -s 2G {drive}/disk; mkfs.ext4 -q {drive}/disk
            mount {drive}/disk {host.disk.data}; rmdir {host.disk.data}/lost+found""")
        host.start().listed()
    ogee("pool create default --copysets 3")
    ogee("volume create vm1 --size 1G")
    guest = Guest("vm1")
    use_every_copyset(guest, 1)
    victim = wait_for("a leader", lambda: [host for host in hosts if host.listed()["leaders"]])[-1]
    other = hosts[2] if victim == hosts[1] else hosts[1]

    begin_faults()
    sh(f"fsfreeze --freeze {victim.name}")
    try:
        use_every_copyset(guest, 2)
        wait_for("status to notice", lambda: ogee("status")["copysets_degraded"] == 3)
        say(attempt("status").stdout)
        assert attempt(f"cluster ok-to-stop --host {other.name}").returncode == 4
        use_every_copyset(guest, 3)
    finally:
        sh(f"fsfreeze --unfreeze {victim.name}")

    may_stop = f"cluster ok-to-stop --host {other.name}"
    wait_for("the disk to catch up", lambda: attempt(may_stop).returncode == 0)
    other.disk.stop()
    use_every_copyset(guest, 3, ["read"])
    use_every_copyset(guest, 4)


scenario(story)
