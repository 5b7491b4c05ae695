"""Runs the installed udev rule through udev itself, on a made-up sysfs."""

from pathlib import Path

from harness import ROOT
from harness.commands import run

CONTROLLER = "devices/virtual/nvme-fabrics/ctl/nvme0"


def sets_timeout(model="Ogee", transport="tcp", timeout=600):
    """Whether udev sets ctrl_loss_tmo when such a controller has connected."""
    controller = Path("sys", CONTROLLER)
    # Linux pads the model with spaces.
    attributes = dict(model=f"{model:40}", transport=transport, ctrl_loss_tmo=timeout, uevent="")
    for name, value in attributes.items():
        (controller / name).write_text(f"{value}\n")
    log = run(["unshare", "--mount", "sh", "-ec", f"""
        mount --bind sys /sys
        mount --bind root/usr/lib/udev/rules.d /usr/lib/udev/rules.d
        mount -t tmpfs none /run
        SYSTEMD_DEVICE_VERIFY_SYSFS=0 udevadm test --action=change /sys/{CONTROLLER} 2>&1"""])
    # Newer versions only log what they would write.
    return any("ctrl_loss_tmo" in line and "-1" in line.replace("'", '"').split('"')
               for line in log.splitlines())


def test_the_rule_changes_only_the_default_timeout_of_ogees_controllers():
    run(["make", "-s", "-C", ROOT, "install-units", f"DESTDIR={Path('root').absolute()}"])
    run(f"""mkdir -p sys/class/nvme sys/{CONTROLLER}
        ln -s ../../../../../class/nvme sys/{CONTROLLER}/subsystem""")
    assert sets_timeout()
    assert sets_timeout(timeout=602), "the default with a reconnect delay of 7 s"
    assert not sets_timeout(timeout=30)
    assert not sets_timeout(model="Linux")
    assert not sets_timeout(model="Ogee Systems X1")
    assert not sets_timeout(transport="pcie")
