#!/bin/bash
# With libvirt 11.3.0 (Debian 13), `virsh blockcopy --xml` silently ignores discard='unmap' in the
# destination's XML. The setting of the source disk decides. Without it, the copy of an empty
# disk onto an NBD export allocates every byte.
#
# Installs libvirt and QEMU in a folder of their own (root, mmdebstrap), copies two empty disks to
# qemu-nbd, and fails if the behaviour has changed. It prints:
#   disk with discard='ignore': 64 of 64 MiB allocated
#   disk with discard='unmap': 0 of 64 MiB allocated
set -euo pipefail
libvirt=11.3.0-3+deb13u3
qemu=1:10.0.13+ds-0+deb13u1
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=essential \
    --include="libvirt-daemon=$libvirt,libvirt-daemon-driver-qemu,libvirt-clients,passwd" \
    --include="qemu-system-x86=$qemu,qemu-utils" \
    trixie "$dir/root" >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cat >"$dir/root/try" <<'END'
id libvirt-qemu >/dev/null 2>&1 || useradd --system --user-group libvirt-qemu
printf '%s\n' 'user="root"' 'group="root"' 'security_driver="none"' 'remember_owner=0' \
    'namespaces=[]' 'cgroup_controllers=[]' 'stdio_handler="file"' >/etc/libvirt/qemu.conf
echo 'auth_unix_rw="none"' >/etc/libvirt/libvirtd.conf
libvirtd --daemon
virsh --version
for mode in ignore unmap; do
    truncate -s 64M /$mode.from /$mode.to
    qemu-nbd --fork --persistent --format raw --discard unmap --socket /$mode.sock /$mode.to
    echo "<domain type='qemu'><name>$mode</name><memory>65536</memory><os><type>hvm</type></os>
        <devices><disk type='file'><driver type='raw' discard='$mode'/><source file='/$mode.from'/>
        <target dev='vda'/></disk></devices></domain>" >/domain.xml
    echo "<disk type='network'><driver type='raw' discard='unmap'/><source protocol='nbd'>
        <host transport='unix' socket='/$mode.sock'/></source></disk>" >/to.xml
    virsh --quiet create --paused /domain.xml
    virsh --quiet blockcopy $mode vda --xml /to.xml --reuse-external --wait --pivot
    echo "disk with discard='$mode': $(($(stat -c %b /$mode.to) / 2048)) of 64 MiB allocated"
done
END
unshare --mount --net --pid --fork --kill-child --mount-proc="$dir/root/proc" \
    sh -c 'mount --rbind /dev "$0/dev" && mount -t sysfs sys "$0/sys" && chroot "$0" sh -e /try' \
    "$dir/root" | tee "$dir/said"
grep -q "'ignore': 64 of" "$dir/said" && grep -q "'unmap': 0 of" "$dir/said" ||
    { echo 'libvirt or QEMU has changed'; exit 1; }
