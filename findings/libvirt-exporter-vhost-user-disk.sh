#!/bin/bash
# One vhost-user disk makes prometheus-libvirt-exporter 0.2.0 (Debian 13) report libvirt as down.
# libvirt has no block statistics for such a disk. The exporter ends its scrape at that error, so
# the domains that it has not reached yet are missing too.
#
# Installs libvirt and QEMU in a folder of their own (root, mmdebstrap), starts a domain with a disk
# of qemu-storage-daemon, and fails if the behaviour has changed. It prints:
#   before: libvirt_up 1
#   after: libvirt_up 0
set -euo pipefail
exporter=0.2.0-1+b24
libvirt=11.3.0-3+deb13u3
qemu=1:10.0.13+ds-0+deb13u1
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=essential \
    --include="libvirt-daemon=$libvirt,libvirt-daemon-driver-qemu,libvirt-clients,passwd" \
    --include="qemu-system-x86=$qemu,qemu-utils,prometheus-libvirt-exporter=$exporter,curl,iproute2" \
    trixie "$dir/root" >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cat >"$dir/root/try" <<'END'
id libvirt-qemu >/dev/null 2>&1 || useradd --system --user-group libvirt-qemu
printf '%s\n' 'user="root"' 'group="root"' 'security_driver="none"' 'remember_owner=0' \
    'namespaces=[]' 'cgroup_controllers=[]' 'stdio_handler="file"' >/etc/libvirt/qemu.conf
printf '%s\n' 'auth_unix_rw="none"' 'auth_unix_ro="none"' >/etc/libvirt/libvirtd.conf
ip link set lo up
libvirtd --daemon
prometheus-libvirt-exporter &
scrape() { curl -s --retry 9 --retry-connrefused 127.0.0.1:9177/metrics | grep ^libvirt_up; }
echo "before: $(scrape)"
qemu-storage-daemon --daemonize --blockdev null-co,node-name=disk \
    --export vhost-user-blk,id=disk,node-name=disk,addr.type=unix,addr.path=/disk.sock
echo "<domain type='qemu'><name>vm</name><memory>65536</memory><os><type>hvm</type></os>
    <memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>
    <devices><disk type='vhostuser'><driver type='raw'/><source type='unix' path='/disk.sock'/>
    <target dev='vda'/></disk></devices></domain>" >/domain.xml
virsh --quiet create --paused /domain.xml
echo "after: $(scrape)"
END
unshare --mount --net --pid --fork --kill-child --mount-proc="$dir/root/proc" \
    sh -c 'mount --rbind /dev "$0/dev" && mount -t sysfs sys "$0/sys" && chroot "$0" sh -e /try' \
    "$dir/root" | tee "$dir/said"
grep -q 'before: libvirt_up 1' "$dir/said" && grep -q 'after: libvirt_up 0' "$dir/said" ||
    { echo 'the exporter or libvirt has changed'; exit 1; }
