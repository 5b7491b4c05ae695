#!/usr/bin/env bash
# Tries the Debian package in a virtual machine: scripts/try-guest.sh PACKAGE [12|13] [FOLDER].
# Needs root, mmdebstrap, and QEMU for this machine's architecture. No part of `make test`.
#
# A Debian with its own kernel and systemd boots, installs the package and types the commands of "One host" in
# docs/guide/install.md. It adds a disk by docs/guide/encryption-at-rest.md, and mounts a volume by
# docs/guide/bare-host.md. Then it loses its power, and the cluster and the mount have to come back
# by themselves. Several hosts and everything else: try-deb.sh.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
package=$(realpath "${1:?"which package? make release prints it"}")
say() { echo "try-guest: $*" >&2; }
die() { say "$*"; exit 1; }
release=${2:-13}
case $release in
12) suite=bookworm ;;
13) suite=trixie ;;
*) die "unknown Debian release $release; type 12 or 13" ;;
esac
dir=$(realpath -m "${3:-/var/tmp/ogee-try-guest}/$release")
architecture=$(dpkg --print-architecture)
case $architecture in
amd64) qemu=(qemu-system-x86_64) emulator=qemu-system-x86 console=ttyS0 ;;
arm64) qemu=(qemu-system-aarch64 -M virt -cpu cortex-a57)
	emulator=qemu-system-arm console=ttyAMA0 ;;
*) die "there is no guest for $architecture; run this on amd64 or arm64" ;;
esac
for tool in mmdebstrap mke2fs "${qemu[0]}"; do
	command -v "$tool" >/dev/null || die "no $tool; apt-get install mmdebstrap e2fsprogs $emulator"
done
mkdir -p "$dir"

if [ ! -e "$dir/base-luks.tar" ]; then
	say "making a Debian $release in $dir"
	# Since Debian 13, systemd reads /etc/crypttab only with this package.
	[ "$release" = 12 ] && crypttab= || crypttab=,systemd-cryptsetup
	mmdebstrap --format=tar --variant=apt --include=systemd-sysv,dbus,udev,iproute2 \
		--include="linux-image-cloud-$architecture,initramfs-tools" \
		--include=e2fsprogs,cryptsetup,clevis-luks,clevis-systemd,tang$crypttab \
		$suite "$dir/base-luks.tar.new" >"$dir/mmdebstrap.log" 2>&1 || die "see $dir/mmdebstrap.log"
	mv "$dir/base-luks.tar.new" "$dir/base-luks.tar"
fi

# What the guest does at each boot. Its console is ours.
rm -rf "$dir/root"
mkdir "$dir/root"
tar -C "$dir/root" -xf "$dir/base-luks.tar"
cp "$package" "$dir/root/root/"
cp docs/guide/{install,bare-host}.md "$dir/root/root/"
sed -e s,/dev/vdX,/dev/vdb, -e '/^ogee setup/s/$/ --one-host/' docs/guide/encryption-at-rest.md \
	>"$dir/root/root/encryption-at-rest.md"
cat >"$dir/root/root/try" <<'END'
#!/bin/bash
cd /root
fail() { journalctl -n 30 --no-pager; echo "GUEST-FAILED: $*"; exit 1; }
type_in() { echo "guest# $1"; bash -c "$1" || fail "$1"; }
follow() { # PAGE HEADING: types the first block of commands below the heading
	grep -qx "## $2" "$1" || fail "$1 has no heading $2"
	while read -r line <&3; do type_in "$line"; done 3< <(awk -v heading="## $2" '
		$0 == heading { here = 1 }
		here && /^```/ { if (inside) exit; inside = 1; next }
		inside' "$1")
}
eventually() {
	for i in $(seq 120); do bash -c "$1" && break; sleep 1; done
	type_in "$1"
}
if [ ! -e installed ]; then
	type_in "$(grep '^apt install' install.md) -y"
	[ -z "$(find /etc/systemd/system -name 'ogee-*')" ] || fail "mere installation enables a unit"
	follow install.md "One host"
	type_in "head -c 1M /dev/urandom >image && ogee image import image vm1 --format raw"
	# Moves to the new disk would take long on an emulated CPU.
	type_in "ogee cluster rebalance --pause"
	# The page's volume has 200 GiB, and an emulated CPU would take minutes to zero its journal.
	type_in "ogee volume create team/files --size 1G"
	follow bare-host.md "2. Map the volume to a device"
	follow bare-host.md "3. Format and mount it"
	type_in "grep '^team/files ' bare-host.md >>/etc/ogee/nbdtab"
	type_in "grep '^/dev/nbd0 ' bare-host.md >>/etc/fstab"
	type_in "systemctl daemon-reload && systemctl enable --now ogee-nbd-map"
	type_in "cp image /srv/files"
	# As one request, which Linux 6.12 could send, this would time out and start again forever.
	type_in "ogee volume create slow --size 16M --write-mib 1"
	type_in "ogee volume map slow --device /dev/nbd1 --timeout 10"
	type_in "blkdiscard --zeroout /dev/nbd1 && touch zeroed &"
	eventually "test -e zeroed"
	type_in "ogee volume unmap slow"
	for heading in "Encrypt a new disk" "Unlock with Tang" "Give the disk to Ogee"; do
		follow encryption-at-rest.md "$heading"
	done
	touch installed
	sync
fi
# One host is always at risk, so the exit code is of no use.
eventually "ogee status | grep '^degraded  *none'"
eventually "ogee status | grep '^at rest  *1 of 4 chunkservers and 0 of 1 MDS'"
type_in "ogee image export vm1 - | cmp - image"
eventually "findmnt /srv/files"
type_in "cmp image /srv/files/image"
type_in "systemctl enable --now ogee-host"
eventually "ogee access login | grep '^https://'"
# A unit that crashes again and again never counts as failed.
sleep 15
type_in "ogee volume attached | grep vm1.sock || ogee volume attach vm1 --socket /run/ogee/vm1.sock"
type_in "stat -c %U:%G:%a /run/ogee/vm1.sock | grep -x ogee-host:libvirt-qemu:660"
type_in "journalctl -b -u ogee-chunkserver@disk1 | grep ring=true"
for unit in ogee-{mds,chunkserver@disk{1,2,3},host,console}; do
	type_in "systemctl is-active $unit && systemctl show -P NRestarts $unit | grep -x 0"
done
[ -z "$(systemctl list-units --failed --plain --no-legend | grep ogee)" ] || fail "a unit failed"
systemctl list-units --plain --no-legend 'ogee-*'
echo GUEST-DONE
END
chmod +x "$dir/root/root/try"
cat >"$dir/root/etc/systemd/system/try.service" <<END
[Unit]
After=systemd-networkd.service local-fs.target
[Service]
Type=oneshot
Environment=HOME=/root DEBIAN_FRONTEND=noninteractive
ExecStart=/root/try
StandardOutput=tty
StandardError=tty
TTYPath=/dev/$console
[Install]
WantedBy=multi-user.target
END
printf '[NetDev]\nName=host0\nKind=dummy\n' >"$dir/root/etc/systemd/network/10-host0.netdev"
printf '[Match]\nName=host0\n[Network]\nAddress=10.0.0.1/24\nAddress=10.0.0.9/24\n' >"$dir/root/etc/systemd/network/10-host0.network"
chroot "$dir/root" systemctl --quiet enable systemd-networkd tangd.socket try
chroot "$dir/root" systemctl --quiet mask serial-getty@$console # the console is ours
chroot "$dir/root" systemctl --quiet mask systemd-ask-password-console.{path,service}
cp "$dir"/root/boot/vmlinuz-* "$dir/vmlinuz"
cp "$dir"/root/boot/initrd.img-* "$dir/initrd"
rm -f "$dir"/{disk,luks}.img
truncate -s 12G "$dir"/{disk,luks}.img
mke2fs -q -t ext4 -d "$dir/root" "$dir/disk.img"
rm -rf "$dir/root"

# Until the guest has done all or failed; then its power is cut.
# An emulated CPU is too slow even for five idle daemons. With -icount, the guest's clock follows
# its instructions, so it has a CPU of 1 GHz however busy the host is.
boot() { # NAME
	local log=$dir/$1.log
	# The loop below may read the log before QEMU has started, and must not see an earlier run's.
	: >"$log"
	"${qemu[@]}" -accel tcg -icount shift=0,sleep=off -m 2048 -nographic -no-reboot -nic none \
		-kernel "$dir/vmlinuz" -initrd "$dir/initrd" \
		-append "root=/dev/vda rw console=$console quiet" \
		-drive "file=$dir/disk.img,format=raw,if=virtio,cache=writeback" \
		-drive "file=$dir/luks.img,format=raw,if=virtio,cache=writeback" >"$log" 2>&1 </dev/null &
	local vm=$!
	until grep -q 'GUEST-DONE' "$log"; do
		grep -a 'GUEST-FAILED' "$log" && { kill -9 $vm; die "see $log"; }
		kill -0 $vm 2>/dev/null || die "the guest ended; see $log"
		[ $SECONDS -lt 1500 ] || { kill -9 $vm; die "it takes too long; see $log"; }
		sleep 1
	done
	kill -9 $vm
	wait $vm 2>/dev/null || true
	grep -a '^guest#' "$log" || true
}
say "a guest installs the package"
boot first
say "it has lost its power, and boots again"
boot second
say "all is well"
