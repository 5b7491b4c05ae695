#!/usr/bin/env bash
# Tries the Debian package as an outsider would: scripts/try-deb.sh PACKAGE [12|13] [FOLDER].
# Needs root, and packages: mmdebstrap, systemd-container, iproute2. No part of `make test`.
#
# mmdebstrap makes a fresh Debian in FOLDER (kept for the next run), apt installs the package in
# it, and three hosts boot from it as containers, each with a systemd, a network address and a
# mounted disk of its own. The commands are those of docs/guide/install.md, read from there and
# typed as they stand. Then the units for guests and backups work, a host dies and comes back, a disk is
# not mounted, and the package is removed. Processes, mounts and network end with the script.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
guide=docs/guide/install.md
say() { echo "try-deb: $*" >&2; }
die() { say "$*"; exit 1; }

# Layers of a file system, from below: the fresh system, the installed package, a host.
layer() { # NAME LOWER...
	local name=$1 lower
	shift
	lower=$(printf ':%s' "${@/#/$dir/}")
	mkdir -p "$dir/$name" "$dir/$name.work" "$dir/$name.root"
	mount -t overlay overlay "$dir/$name.root" \
		-o "lowerdir=${lower#:},upperdir=$dir/$name,workdir=$dir/$name.work"
}

# The commands of the first block below a heading of the guide.
commands_of() {
	awk -v heading="## $1" '
		$0 == heading { here = 1 }
		here && /^```/ { if (inside) exit; inside = 1; next }
		inside' $guide
}

install_package() {
	layer package base
	local root=$dir/package.root command
	cp "$package" "$root/root/"
	mount -t proc proc "$root/proc"
	command=$(grep '^apt install' $guide)
	say "$command"
	DEBIAN_FRONTEND=noninteractive chroot "$root" sh -c "cd /root && $command -y" >"$dir/apt.log" 2>&1 ||
		die "apt failed; see $dir/apt.log"
	[ -z "$(find "$root/etc/systemd/system" -name 'ogee-*')" ] || die "mere installation enables a unit"
	chroot "$root" systemctl --quiet enable systemd-networkd
}

# Replaces this shell with a command. Containers in one cgroup would take the processes of each
# other's units for their own.
in_own_cgroup() { # NAME COMMAND...
	local root group
	for root in /sys/fs/cgroup{,/unified,/systemd}; do
		[ -e "$root/cgroup.procs" ] || continue
		group=$root/$1
		[ ! -d "$group" ] || find "$group" -depth -type d -delete
		mkdir "$group"
		echo $BASHPID >"$group/cgroup.procs"
	done
	shift
	exec "$@"
}

declare -A leader
boot() { # HOST
	local host=node-$1 root=$dir/node-$1.root nspawn
	mountpoint -q "$root" || layer "$host" package base
	mkdir -p "$dir/disk-$1"
	printf '[Match]\nName=host0\n[Network]\nAddress=10.0.0.%s/24\n' "$1" \
		>"$root/etc/systemd/network/10-host0.network"
	echo "$host" >"$root/etc/hostname"
	in_own_cgroup "ogee-try-deb-$release-$host" \
		systemd-nspawn --quiet --register=no --keep-unit --directory="$root" --hostname="$host" \
		--network-bridge=ogee --bind="$dir/disk-$1:/srv/disk1" --boot \
		>"$dir/$host.log" 2>&1 </dev/null &
	nspawn=$!
	until leader[$1]=$(pgrep -P $nspawn) &&
		in_host "$1" test -S /run/dbus/system_bus_socket 2>/dev/null; do
		kill -0 $nspawn 2>/dev/null || die "$host does not boot; see $dir/$host.log"
		sleep 0.2
	done
	in_host "$1" systemctl is-system-running --wait >/dev/null || true
}

in_host() { # HOST COMMAND...
	local pid=${leader[$1]}
	shift
	nsenter --target "$pid" --all env -i PATH=/usr/sbin:/usr/bin HOME=/root "$@"
}

type_in() { # HOST LINE
	say "node-$1# $2"
	in_host "$1" bash -c "cd && $2" && return
	in_host "$1" journalctl -n 20 --no-pager -u 'ogee-*' >&2
	die "that failed"
}

# The commands below a heading, each on the host that it names, or else on the first.
follow() {
	local line host
	while read -r line <&3; do
		host=$(sed -n 's/^ogee setup 10\.0\.0\.\([0-9]\).*/\1/p' <<<"$line")
		# A token is the last one that any host has printed.
		[[ $line != *TOKEN* ]] || line=${line/TOKEN/$(grep -o 'ogee1\.[^ ]*' "$dir/typed" | tail -n 1)}
		type_in "${host:-1}" "$line" | tee -a "$dir/typed"
	done 3< <(commands_of "$1")
}

within() { # SECONDS HOST COMMAND: repeats it until it succeeds
	local end=$((SECONDS + $1))
	until in_host "$2" bash -c "$3" >"$dir/last" 2>&1; do
		[ $SECONDS -lt $end ] || die "not after $1 s on node-$2: $3: $(cat "$dir/last")"
		sleep 0.5
	done
}

# What a host does besides: it serves a disk to a machine, and makes backups.
try_services() {
	say "a disk for a virtual machine"
	type_in 1 "systemctl enable --now ogee-host"
	within 20 1 "ogee volume attach vm1 --socket /run/ogee/vm1.sock"
	in_host 1 stat -c %U:%G:%a /run/ogee/vm1.sock | grep -x ogee-host:libvirt-qemu:660 ||
		die "wrong permissions of the socket"
	in_host 1 perl -MSocket -e 'socket S, AF_UNIX, SOCK_STREAM, 0;
		connect S, pack_sockaddr_un $ARGV[0] or die $!; sleep' /run/ogee/vm1.sock &
	local guest=$! list="ogee volume attached --control /run/ogee/host.control"
	within 20 1 "$list --json | grep '\"connected\":true'"
	# Twice, because the second time a reload has started the running daemon.
	local old main="systemctl show --value -p MainPID ogee-host"
	for _ in 1 2; do
		old=$(in_host 1 $main)
		type_in 1 "dpkg -i ${package##*/}"
		[ "$(in_host 1 $main)" != "$old" ] || die "the package did not upgrade ogee-host"
		type_in 1 "$list --json | grep '\"connected\":true'"
	done
	! in_host 1 apt-get -y remove ogee >"$dir/remove.log" 2>&1 ||
		die "the package went from under a machine"
	grep '^ogee:' "$dir/remove.log"
	kill $guest
	say "a backup"
	in_host 1 tee /etc/ogee/snapclone.toml >"$dir/last" <<-END
		mds = ["10.0.0.1:7000"]
		[[repository]]
		name = "main"
		url = "file:///var/lib/ogee-service/backup"
	END
	type_in 1 "systemctl restart ogee-snapclone"
	type_in 1 "ogee backup init --repo main --background && ogee task watch 1"
	type_in 1 "ogee backup create golden@v1 --repo main --background && ogee task watch 2"
	say "other users have no access"
	! in_host 1 runuser -u nobody -- ogee volume ls || die "nobody is let in"
	! in_host 1 runuser -u ogee-host -- ogee volume rm golden || die "a hypervisor deletes"
	within 10 1 "journalctl -u 'ogee-*' -g ' audit:' | grep 'who=host:node-1.*result=denied'"
	! in_host 1 systemctl list-units --failed --plain --no-legend | grep ogee || die "a unit failed"
}

# The gateway comes and goes with a reload, within the limits of the unit.
try_nvme_gateway() {
	type_in 1 "ogee setup --nvme-gateway 10.0.0.1 --start"
	within 20 1 "ogee nvme gateway ls | grep '10.0.0.1:4420 *up '"
	type_in 1 "ogee volume create db --size 1G && ogee nvme create db --nqn nqn.a --chap"
	type_in 1 ": </dev/tcp/10.0.0.1/4420 && ogee nvme rm db"
	type_in 1 "ogee setup --no-nvme-gateway --start"
	within 30 1 "ogee nvme gateway rm node-1"
}

# The guide's steps, but with certificates of one minute, which the confined units must renew.
try_new_authority() {
	say "the authority is replaced"
	local host role tls=/etc/ogee/tls
	for host in 1 2 3; do in_host $host bash -c "systemctl stop 'ogee-*'; rm -r $tls"; done
	type_in 1 "mkdir $tls; ogee access tls authority $tls/storage"
	for host in 2 3; do in_host 1 tar -cP $tls | in_host $host tar -xP; done
	for role in storage:node-1:ogee 'host:node-1@*:ogee-host' service:node-1:ogee-service; do
		in_host 1 bash -ec "ogee access tls member '${role%:*}' --life 1m --authority $tls/storage --out /new
			rm -rf $tls/${role%%:*}; chown -R ${role##*:}: /new; mv /new $tls/${role%%:*}"
	done
	for host in 1 2 3; do
		type_in $host "chown -R ogee: $tls/storage; ogee setup 10.0.0.$host --start >/dev/null"
	done
	in_host 1 bash -ec 'systemctl stop ogee-renew.timer; systemctl start ogee-host; touch /mark'
	within 60 1 "[ $tls/storage/cert.pem -nt /mark -a $tls/host/cert.pem -nt /mark ]"
	within 60 1 "sleep 3; systemctl start ogee-renew && [ $tls/service/cert.pem -nt /mark ]"
	in_host 1 runuser -u ogee-service -- ogee access ls
}

try_hosts() {
	ip link set lo up
	ip link add ogee type bridge
	ip link set ogee up
	boot 1
	follow "One host"
	within 10 1 "journalctl -u ogee-chunkserver@disk1 | grep 'ring=true direct=true'"
	in_host 1 bash -c 'head -c 64M /dev/urandom >/root/image'
	in_host 1 ogee image import /root/image golden --format raw
	in_host 1 bash -c 'ogee snapshot create golden@v1 && ogee volume clone golden@v1 vm1'
	local sum
	sum=$(in_host 1 sha256sum /root/image | cut -c1-64)
	same() { within 60 "$1" "ogee volume verify --sha256 golden@v1 | grep -q $sum"; }
	same 1
	try_services
	try_nvme_gateway

	boot 2
	boot 3
	follow "Three hosts"
	within 60 2 "ogee admin mds ls | grep '1 more may fail'"
	same 3
	type_in 1 "$(grep '^ogee setup --remove-disk' $guide)"
	say "the first host loses its power"
	kill -9 "${leader[1]}"
	same 2
	same 3
	say "and comes back"
	wait_end 1
	boot 1
	within 120 1 "ogee status --exit-code"
	within 60 1 "ogee volume attached --control /run/ogee/host.control | grep vm1.sock"
	in_host 1 ogee status

	try_new_authority
	same 2

	say "the third host starts without its disk"
	in_host 3 systemctl stop ogee-chunkserver@disk1
	in_host 3 umount /srv/disk1
	! in_host 3 systemctl start ogee-chunkserver@disk1 2>/dev/null || die "it started"
	within 30 3 "journalctl -u ogee-chunkserver@disk1 | grep 'Is its disk mounted'"
	[ -z "$(in_host 3 ls /srv/disk1)" ] || die "something was written to the mount point"

	say "the third host gets a new disk in its place"
	in_host 3 bash -c 'mkdir /var/new-disk && mount --bind /var/new-disk /srv/disk1'
	local dead
	dead=$(in_host 3 ogee disk ls | awk '$2 == "10.0.0.3:7100" { print $1 }')
	type_in 3 "ogee disk replace $dead /srv/disk1"
	in_host 3 systemctl is-active ogee-chunkserver@disk1
	in_host 3 ogee disk ls | grep '10.0.0.3:7101 *up '

	say "a chunkserver that hangs is replaced, and leaves no failed unit"
	in_host 3 systemctl kill --signal=SIGSTOP ogee-chunkserver@disk1
	within 60 3 "ogee disk ls | grep '10.0.0.3:7101 *down '"
	in_host 3 bash -c 'mkdir /var/next-disk /srv/disk2 && mount --bind /var/next-disk /srv/disk2'
	dead=$(in_host 3 ogee disk ls | awk '$2 == "10.0.0.3:7101" { print $1 }')
	type_in 3 "ogee disk replace $dead /srv/disk2"
	within 30 3 "systemctl is-active ogee-chunkserver@disk1 | grep -x inactive"

	say "the package is removed and purged"
	in_host 3 bash -c 'apt-get -y remove ogee && apt-get -y purge ogee' >"$dir/purge.log" 2>&1 ||
		die "see $dir/purge.log"
	grep '^ogee:' "$dir/purge.log"
	in_host 3 test -d /var/lib/ogee/mds
	[ -n "$(ls "$dir/disk-3/ogee")" ] || die "the data of the disk are gone"
	same 1
	say "all is well"
}

wait_end() { while kill -0 "${leader[$1]}" 2>/dev/null; do sleep 0.1; done; sleep 1; }

package=$(realpath "${1:?"which package? make release prints it"}")
release=${2:-13}
case $release in
12) suite=bookworm ;;
13) suite=trixie ;;
*) die "unknown Debian release $release; type 12 or 13" ;;
esac
dir=$(realpath -m "${3:-/var/tmp/ogee-try-deb}/$release")
case ${OGEE_TRY_DEB_STAGE:-} in
"")
	[ "$(id -u)" = 0 ] || die "it needs root"
	for tool in mmdebstrap systemd-nspawn ip; do
		command -v $tool >/dev/null ||
			die "no $tool; apt-get install mmdebstrap systemd-container iproute2"
	done
	if [ ! -e "$dir/base.done" ]; then
		say "making a Debian $release in $dir"
		rm -rf "$dir"
		mkdir -p "$dir"
		mmdebstrap --variant=minbase --include=systemd-sysv,dbus,iproute2 $suite "$dir/base" \
			>"$dir/mmdebstrap.log" 2>&1 </dev/null || die "see $dir/mmdebstrap.log"
		touch "$dir/base.done"
	fi
	rm -rf "$dir"/package* "$dir"/node-* "$dir"/disk-*
	OGEE_TRY_DEB_STAGE=install unshare --mount "$0" "$package" "$release" "${dir%/*}"
	OGEE_TRY_DEB_STAGE=hosts unshare --mount --net --pid --fork --kill-child --mount-proc \
		"$0" "$package" "$release" "${dir%/*}"
	;;
install) install_package ;;
hosts) try_hosts ;;
esac
