#!/bin/bash
# With libvirt 11.3.0 (Debian 13), a hook that fails at `restore` makes `virsh start` report
# success, start nothing, and delete the managed save. A failure at `prepare` keeps the save.
#
# Installs libvirt and QEMU in a folder of their own (root, mmdebstrap), and fails if the behaviour
# has changed. It prints:
#   refused at prepare: exit code 1, shut off, Managed save: yes
#   refused at restore: exit code 0, shut off, Managed save: no
set -euo pipefail
libvirt=11.3.0-3+deb13u3
qemu=1:10.0.13+ds-0+deb13u1
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=essential \
    --include="libvirt-daemon=$libvirt,libvirt-daemon-driver-qemu,libvirt-clients,passwd" \
    --include="qemu-system-x86=$qemu" \
    trixie "$dir/root" >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cat >"$dir/root/try" <<'END'
id libvirt-qemu >/dev/null 2>&1 || useradd --system --user-group libvirt-qemu
printf '%s\n' 'user="root"' 'group="root"' 'security_driver="none"' 'remember_owner=0' \
    'namespaces=[]' 'cgroup_controllers=[]' 'stdio_handler="file"' >/etc/libvirt/qemu.conf
echo 'auth_unix_rw="none"' >/etc/libvirt/libvirtd.conf
mkdir -p /etc/libvirt/hooks
printf '#!/bin/sh\ncat >/dev/null; test ! -e /refuse-$2\n' >/etc/libvirt/hooks/qemu
chmod +x /etc/libvirt/hooks/qemu
libvirtd --daemon
virsh --version
echo "<domain type='qemu'><name>a</name><memory>32768</memory><os><type>hvm</type></os></domain>" \
    >/domain.xml
virsh --quiet 'define /domain.xml; start a --paused; managedsave a'
for event in prepare restore; do
    touch /refuse-$event
    virsh --quiet start a 2>/dev/null && code=0 || code=$?
    echo "refused at $event: exit code $code, $(virsh domstate a)," $(virsh dominfo a | grep Managed)
    rm /refuse-$event
done
END
unshare --mount --net --pid --fork --kill-child --mount-proc="$dir/root/proc" \
    sh -c 'mount --rbind /dev "$0/dev" && mount -t sysfs sys "$0/sys" && chroot "$0" sh -e /try' \
    "$dir/root" | tee "$dir/said"
grep -q 'prepare: exit code 1.*yes' "$dir/said" && grep -q 'restore: exit code 0.*no' "$dir/said" ||
    { echo 'libvirt has changed'; exit 1; }
