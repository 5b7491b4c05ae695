"""A disk hangs under a chunkserver that keeps running. Guests go on, and status says so.

The disk is a loop device whose file is in a frozen file system. So the page cache works, and
only requests to the device hang, as with a dying drive.
"""

import subprocess

from hosts import Guest, Host, attempt, begin_faults, ogee, say, scenario, sh, wait_for


def use_every_copyset(guest, pattern, verbs=("write", "read")):
    """The watchdog ends the test if this hangs. Writes of 1 MiB bypass the log."""
    ranges = [f"{16 * chunk}M 1M" for chunk in range(12)] + ["200M 4k"]
    commands = [f"-c{verb} -P {pattern} {where}" for verb in verbs for where in ranges]
    subprocess.run(["qemu-io", "-f", "raw", *commands, guest.uri], check=True, capture_output=True)


def story():
    victim, other, _ = hosts = [Host(number, 1) for number in (1, 2, 3)]
    sh(f"""mkdir drive; truncate -s 3G drive.img; mkfs.ext4 -q drive.img; mount drive.img drive
        truncate -s 2G drive/disk; mkfs.ext4 -q drive/disk; mount drive/disk {victim.disk.data}
        rmdir {victim.disk.data}/lost+found""")
    for host in hosts:
        host.start().listed()
    ogee("pool create default --copysets 3")
    ogee("volume create vm1 --size 1G")
    guest = Guest("vm1")
    wait_for("a leader on the disk", lambda: victim.listed()["leaders"])
    use_every_copyset(guest, 1)

    begin_faults()
    sh("fsfreeze --freeze drive")
    try:
        use_every_copyset(guest, 2)
        wait_for("status to notice", lambda: ogee("status")["copysets_degraded"] == 3)
        say(attempt("status").stdout)
        assert attempt(f"cluster ok-to-stop --host {other.name}").returncode == 4
        use_every_copyset(guest, 3)
    finally:
        sh("fsfreeze --unfreeze drive")

    may_stop = f"cluster ok-to-stop --host {other.name}"
    wait_for("the disk to catch up", lambda: attempt(may_stop).returncode == 0)
    other.stop()
    use_every_copyset(guest, 3, ["read"])
    use_every_copyset(guest, 4)


scenario(story)
