#!/bin/bash
# A program that writes to an NVMe/TCP disk can be killed by SIGPIPE when the target closes a path.
#
# Linux 6.12.117 (Debian 13), with nvmet over TCP. The host can send a request from the thread that
# submits it. If the connection has just been closed, the kernel logs "failed to send request -32"
# and that thread gets SIGPIPE, although the path reconnects and other writers see no error. It is a
# race, so the script closes the connection until it can print "dd exited with 141".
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
mkdir $subsystem $namespace
echo 1 >$subsystem/attr_allow_any_host
echo /dev/ram0 >$namespace/device_path; echo 1 >$namespace/enable
mkdir ports/1; cd ports/1
echo tcp >addr_trtype; echo ipv4 >addr_adrfam; echo 127.0.0.1 >addr_traddr; echo 4420 >addr_trsvcid
ln -s $subsystem subsystems/
echo transport=tcp,traddr=127.0.0.1,trsvcid=4420,nqn=$nqn,reconnect_delay=1 >/dev/nvme-fabrics
until [ -b /dev/nvme0n1 ]; do sleep 1; done

set +e
for writer in 1 2 3 4 5 6; do
    while :; do
        dd if=/dev/zero of=/dev/nvme0n1 bs=4k count=1000 oflag=direct status=none ||
            echo "dd exited with $?" >>/results
    done &
done
for round in $(seq 60); do
    sleep 2; rm subsystems/$nqn; ln -s $subsystem subsystems/
    [ ! -e /results ] || break
done
echo "after $round closed connections:"; cat /results; dmesg | grep 'failed to send' | tail -n 1
poweroff -nf
END
chmod +x init
chroot . /usr/sbin/depmod $version
chroot . /usr/sbin/modprobe -S $version --show-depends --all brd nvme-tcp nvmet-tcp |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }' >modules
mkdir -p ../guest/{dev,proc,sys}
cp -L --parents init modules usr/bin/busybox $(cut -c 2- modules) ../guest
(cd ../guest && find . | ../root/usr/bin/busybox cpio -o -H newc) >initrd 2>/dev/null
timeout 300 chroot . /usr/bin/qemu-system-x86_64 -nodefaults -display none -no-reboot -m 512 \
    -accel tcg,thread=single -smp 2 -serial stdio -kernel /boot/vmlinuz-$version -initrd /initrd \
    -append 'console=ttyS0 loglevel=1 panic=-1 no_timer_check' </dev/null | tr -d '\r' | tee said
grep -qx 'dd exited with 141' said || { echo 'Linux has changed'; exit 1; }
