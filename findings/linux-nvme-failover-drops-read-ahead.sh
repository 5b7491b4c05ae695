#!/bin/bash
# A failover that costs no program an error still puts "I/O error" into the kernel's log.
#
# Linux 6.12.117 (Debian 13), with two paths to nvmet over TCP. One goes silent under two reads. The
# direct read moves to the other path. The buffered one is sent as a read-ahead, which fails
# instead; the page cache then reads again. The script prints "both reads succeeded", and "errors
# logged: direct 0, buffered 1".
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
ip address add 192.0.2.1/32 dev lo
cd /sys/kernel/config/nvmet
nqn=nqn.2014-08.org.example:disk; subsystem=$PWD/subsystems/$nqn; namespace=$subsystem/namespaces/1
mkdir $subsystem $namespace
echo 1 >$subsystem/attr_allow_any_host
echo /dev/ram0 >$namespace/device_path; echo 1 >$namespace/enable
path() (
    mkdir ports/$1; cd ports/$1
    echo tcp >addr_trtype; echo ipv4 >addr_adrfam; echo $2 >addr_traddr; echo 4420 >addr_trsvcid
    echo $3 >ana_groups/1/ana_state; ln -s $subsystem subsystems/
    echo transport=tcp,traddr=$2,trsvcid=4420,nqn=$nqn >/dev/nvme-fabrics
)
path 1 192.0.2.1 optimized; path 2 127.0.0.1 non-optimized
until [ -b /dev/nvme0n1 -a -e /sys/block/nvme0c1n1 ]; do sleep 1; done; sleep 2

ip address del 192.0.2.1/32 dev lo
dd if=/dev/nvme0n1 of=/dev/null bs=4k skip=500 count=1 iflag=direct status=none &
dd if=/dev/nvme0n1 of=/dev/null bs=4k skip=1000 count=1 status=none
wait $!; echo both reads succeeded
errors() { dmesg | grep -c "error, dev .*sector $1 "; }
echo "errors logged: direct $(errors 4000), buffered $(errors 8000)"; dmesg | grep -i error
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
grep -qx 'errors logged: direct 0, buffered 1' said ||
    { echo 'Linux has changed'; exit 1; }
