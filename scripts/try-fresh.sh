#!/usr/bin/env bash
# Tries the source as an outsider would: scripts/try-fresh.sh [COMMAND]. Needs mmdebstrap, and root
# or sudo. The default command is `make demo test test-system`, which takes over an hour.
#
# An ordinary user runs it in a clone of HEAD, on a new Debian 13 that has only Rust, git, make and
# sudo. That system shares this machine's kernel, devices and network, so it is no sandbox.
# Processes and mounts end with the script. The folder stays only if the command fails.
set -euo pipefail
script=$(realpath "${BASH_SOURCE[0]}")
cd "${script%/*}/.."
say() { echo "try-fresh: $*" >&2; }
die() { say "$*"; exit 1; }
command=${*:-make demo test test-system}
home=/home/outsider

make_system() {
	# Whoever has installed Rust has ca-certificates too.
	mmdebstrap --quiet --variant=minbase --include=git,make,sudo,ca-certificates trixie "$root" \
		</dev/null
	# What it takes to reach the network as this machine does.
	cp --remove-destination /etc/hosts /etc/resolv.conf "$root/etc/"
	if [ -d /usr/local/share/ca-certificates ]; then
		cp -rL /usr/local/share/ca-certificates "$root/usr/local/share/"
		chroot "$root" update-ca-certificates >/dev/null
	fi
	echo "127.0.1.1 $HOSTNAME" >>"$root/etc/hosts"

	chroot "$root" useradd --create-home --shell /bin/bash outsider
	echo 'outsider ALL=(ALL:ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/outsider"
	git -c advice.detachedHead=false clone --quiet --depth 1 "file://$PWD" "$root$home/ogee"
	# As with rustup, Rust is on the user's PATH, but not on sudo's.
	mkdir "$root$home/.rust"
	echo 'PATH=$HOME/.cargo/bin:$HOME/.rust/bin:$PATH' >>"$root$home/.profile"
	chroot "$root" chown -R outsider: $home
}

enter_system() {
	mount --bind "$root" "$root"
	cd "$root"
	mount --bind -o ro "$OGEE_FRESH_RUST" ".$home/.rust"
	mount -t proc proc proc
	mount --rbind /dev dev
	mount --rbind /sys sys
	mount -t tmpfs -o mode=755 run run
	# Debian 13 keeps /tmp in memory.
	mount -t tmpfs -o nosuid,nodev tmp tmp
	# After a plain chroot, a test that joins a mount namespace would land in this machine's root.
	pivot_root . mnt
	hash -r
	umount --lazy /mnt
}

export PATH=$PATH:/usr/sbin:/sbin
case ${OGEE_FRESH_STAGE:-} in
"")
	command -v mmdebstrap >/dev/null || die "no mmdebstrap; apt-get install mmdebstrap"
	OGEE_FRESH_RUST=$(rustc --print sysroot) || die "no Rust; install it with rustup"
	git diff --quiet HEAD || say "changes that are not committed are left out"
	export OGEE_FRESH_RUST OGEE_FRESH_STAGE=outside
	[ "$(id -u)" = 0 ] || exec scripts/as-root.sh "$script" "$command"
	exec "$script" "$command"
	;;
outside)
	# Only root may enter it: the sudo inside asks for no password.
	dir=$(mktemp -d "${OGEE_TEST_DIR:-/var/tmp}/ogee-fresh-XXXXXX")
	say "making a Debian 13 in $dir"
	OGEE_FRESH_STAGE=inside OGEE_FRESH_ROOT=$dir/root env -u TMPDIR \
		unshare --mount --pid --fork --kill-child --mount-proc "$script" "$command" ||
		die "that failed; look into $dir, and then remove it"
	rm -rf --one-file-system "$dir"
	say "all is well"
	;;
inside)
	root=$OGEE_FRESH_ROOT
	make_system
	enter_system
	say "outsider\$ $command"
	# No exec: this shell is process 1, and must reap the orphans of the tests.
	su --login --whitelist-environment=http_proxy,https_proxy,no_proxy outsider \
		--command "cd ogee && $command"
	exit
	;;
esac
