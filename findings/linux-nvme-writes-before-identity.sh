#!/bin/bash
# After a reconnect, Linux sends waiting writes before it notices that the namespace is another one.
#
# Linux 6.12.117 (Debian 13), with nvmet over TCP. While the host is away, the operator replaces the
# namespace by another disk with a new UUID. The host logs "identifiers changed", but too late: its
# write has succeeded, and the script prints "the new disk has: meant for the old disk".
#
# Unpacks Linux and QEMU in a temporary folder (root, mmdebstrap), boots a guest that is both host
# and target, and fails if the behaviour has changed.
set -euo pipefail
version=6.12.117+deb13-cloud-amd64
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=extract \
    --include="linux-image-$version" \
    --include="base-files,busybox-static,kmod,liblzma5,qemu-system-x86" \
    trixie "$dir/root" >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cd "$dir/root"
cat >init <<'END'
#!/usr/bin/busybox sh
set -e; /usr/bin/busybox --install -s /usr/bin
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev
for module in $(cat /modules); do insmod $module; done
mount -t configfs none /sys/kernel/config; ip link set lo up; uname -r
cd /sys/kernel/config/nvmet
nqn=nqn.2014-08.org.example:disk; subsystem=$PWD/subsystems/$nqn; namespace=$subsystem/namespaces/1
mkdir $subsystem $namespace ports/1; cd ports/1
echo 1 >$subsystem/attr_allow_any_host
echo /dev/ram0 >$namespace/device_path; echo 1 >$namespace/enable
echo tcp >addr_trtype; echo ipv4 >addr_adrfam; echo 127.0.0.1 >addr_traddr; echo 4420 >addr_trsvcid
ln -s $subsystem subsystems/
portal=transport=tcp,traddr=127.0.0.1,trsvcid=4420
echo $portal,nqn=$nqn,ctrl_loss_tmo=-1,reconnect_delay=1 >/dev/nvme-fabrics
until [ -b /dev/nvme0n1 ]; do sleep 1; done

exec 3>/dev/nvme0n1
rm subsystems/$nqn
until grep -q connecting /sys/class/nvme/nvme0/state; do sleep 1; done
echo meant for the old disk | dd bs=4k conv=sync,fsync status=none >&3 &
sleep 2
rmdir $namespace; mkdir $namespace
echo /dev/ram1 >$namespace/device_path; echo 1 >$namespace/enable
ln -s $subsystem subsystems/
wait $!; echo "the write's exit code: $?"
sleep 2; dmesg | grep 'identifiers changed'
echo "the new disk has: $(head -c 22 /dev/ram1)"
poweroff -f
END
chmod +x init
chroot . /usr/sbin/depmod $version
chroot . /usr/sbin/modprobe -S $version --show-depends --all brd nvme-tcp nvmet-tcp |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }' >modules
mkdir -p ../guest/{dev,proc,sys}
cp -L --parents init modules usr/bin/busybox $(cut -c 2- modules) ../guest
(cd ../guest && find . | ../root/usr/bin/busybox cpio -o -H newc) >initrd 2>/dev/null
timeout 300 chroot . /usr/bin/qemu-system-x86_64 -nodefaults -display none -no-reboot -m 512 \
    -serial stdio -kernel /boot/vmlinuz-$version -initrd /initrd \
    -append 'console=ttyS0 loglevel=1 panic=-1 no_timer_check' </dev/null | tr -d '\r' | tee said
grep -q 'identifiers changed' said && grep -qx 'the new disk has: meant for the old disk' said ||
    { echo 'Linux has changed'; exit 1; }
