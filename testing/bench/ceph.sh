#!/bin/bash
# A Ceph cluster for `make bench` and `make test-all ONLY=radosgw`: one monitor, one manager, and
# three OSDs on plain files.
#
#   ceph.sh up DIR         make it and leave it running; clients use DIR/ceph.conf
#   ceph.sh purge DIR      stop it and remove DIR
#
# OGEE_BENCH_OSD_GIB sets an OSD's size (6), and OGEE_BENCH_OSD_CONF adds settings. The cluster is on
# loopback. With OGEE_BENCH_SUBNET=A.B.C it is in the network namespaces node1 to node3 instead,
# whose addresses are A.B.C.1 to A.B.C.3. With OGEE_BENCH_IP, all of it is on that local address.
#
# Authentication, checksums and the messenger have Ceph's defaults. These settings differ:
# - The OSDs get Ceph's defaults for SSDs, because virtio disks wrongly report being rotational.
# - Each OSD is its own failure domain.
# - Each OSD's file is fully written first, so that no measured write allocates space.
set -euo pipefail

OSDS=3
PGS=64
MARKER=ogee-bench-ceph # a file that says that DIR is ours
OSD_GIB=${OGEE_BENCH_OSD_GIB:-6}
MON_IP=${OGEE_BENCH_IP:-${OGEE_BENCH_SUBNET:-127.0.0}.1}

die() { echo "ceph.sh: $*" >&2; exit 1; }

ceph_() { timeout 60 ceph -c "$DIR/ceph.conf" --connect-timeout 20 "$@"; }

free_port() { # a listening port below the range of outgoing connections
    local port taken
    taken=$(ss -Htln | awk '{ sub(/.*:/, "", $4); print $4 }')
    for _ in $(seq 100); do
        port=$((20000 + RANDOM % 10000))
        grep -qx "$port" <<<"$taken" || { echo "$port"; return; }
    done
    die "no free port"
}

empty_ours() { # refuses a folder that this script did not create
    [ -e "$DIR/$MARKER" ] || [ -z "$(ls -A "$DIR")" ] || die "$DIR is not empty, and this script did not create it"
    find "$DIR" -mindepth 1 -delete
}

new_keyring() { # FILE ENTITY CAP...
    local file=$1 entity=$2
    shift 2
    ceph-authtool --create-keyring "$file" --gen-key -n "$entity" "$@" >/dev/null
}

write_config() {
    local fsid=$1 mon=$2
    cat >"$DIR/ceph.conf" <<CONF
[global]
fsid = $fsid
mon_host = [v2:$MON_IP:$mon]
mon_initial_members = m
public_network = ${MON_IP%.*}.0/8
ms_bind_ipv6 = false
run_dir = $DIR/run
pid_file = $DIR/run/\$name.pid
admin_socket = $DIR/run/\$name.asok
log_file = $DIR/log/\$name.log
keyring = $DIR/admin.keyring
osd_pool_default_size = 3
osd_pool_default_min_size = 2
osd_pool_default_pg_autoscale_mode = off
[client]
pid_file =
admin_socket =
log_file = $DIR/log/client.log
[mon]
mon_data = $DIR/mon
keyring = $DIR/mon/keyring
mon_data_avail_warn = 2
mon_data_avail_crit = 1
auth_allow_insecure_global_id_reclaim = false
[mgr]
mgr_data = $DIR/mgr
keyring = $DIR/mgr/keyring
mgr_initial_modules =
[osd]
crush_location = root=default host=failure-domain-\$id
osd_data = $DIR/osd\$id
keyring = $DIR/osd\$id/keyring
bluestore_block_size = $((OSD_GIB << 30))
bluestore_block_preallocate_file = false
osd_memory_target = 1610612736
osd_class_update_on_start = false
bluestore_debug_enforce_settings = ssd
osd_op_num_shards = 8
osd_op_num_threads_per_shard = 2
${OGEE_BENCH_OSD_CONF:-}
CONF
}

on_host() { # NUMBER COMMAND...
    ${OGEE_BENCH_SUBNET:+nsenter --net=/run/netns/node$1} "${@:2}"
}

start_mon() { on_host 1 ceph-mon -c "$DIR/ceph.conf" -i m >"$DIR/log/mon.start" 2>&1; }
start_mgr() { on_host 1 ceph-mgr -c "$DIR/ceph.conf" -i x >"$DIR/log/mgr.start" 2>&1; }
start_osd() { on_host $(($1 + 1)) ceph-osd -c "$DIR/ceph.conf" -i "$1" >"$DIR/log/osd$1.start" 2>&1; }

add_osd() { # ID
    local i=$1 uuid secret
    mkdir "$DIR/osd$i"
    uuid=$(</proc/sys/kernel/random/uuid)
    secret=$(ceph-authtool --gen-print-key)
    printf '{"cephx_secret": "%s"}' "$secret" | ceph_ osd new "$uuid" "$i" -i - >/dev/null
    ceph-authtool --create-keyring "$DIR/osd$i/keyring" -n "osd.$i" --add-key "$secret" >/dev/null
    dd if=/dev/zero of="$DIR/osd$i/block" bs=4M count=$((OSD_GIB * 256)) oflag=direct conv=fsync status=none
    ceph-osd -c "$DIR/ceph.conf" -i "$i" --mkfs --osd-uuid "$uuid" >"$DIR/log/mkfs$i" 2>&1 || die "mkfs of OSD $i: $(tail -n 3 "$DIR/log/mkfs$i")"
    start_osd "$i"
}

make_cluster() {
    local fsid mon i
    [ -z "$(live_pids)" ] || die "a cluster is already running in $DIR"
    empty_ours
    mkdir -p "$DIR"/{run,log,mon,mgr}
    : >"$DIR/$MARKER"
    fsid=$(</proc/sys/kernel/random/uuid)
    mon=$(free_port)
    write_config "$fsid" "$mon"
    new_keyring "$DIR/admin.keyring" client.admin --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
    new_keyring "$DIR/first.keyring" mon. --cap mon 'allow *'
    ceph-authtool "$DIR/first.keyring" --import-keyring "$DIR/admin.keyring" >/dev/null
    monmaptool --create --fsid "$fsid" --addv m "[v2:$MON_IP:$mon]" "$DIR/monmap" >/dev/null
    ceph-mon -c "$DIR/ceph.conf" --mkfs -i m --monmap "$DIR/monmap" --keyring "$DIR/first.keyring"
    start_mon
    ceph_ auth get-or-create mgr.x mon 'allow profile mgr' osd 'allow *' mds 'allow *' -o "$DIR/mgr/keyring"
    start_mgr
    for ((i = 0; i < OSDS; i++)); do add_osd $i; done
    ceph_ osd pool create rbd $PGS $PGS replicated >/dev/null 2>&1
    ceph_ osd pool application enable rbd rbd >/dev/null 2>&1
    wait_clean
}

all_clean() { # all placement groups of the pool, each on three OSDs
    ceph_ pg stat -f json 2>/dev/null | python3 -c '
import json, sys
stat = json.load(sys.stdin)
stat = stat.get("pg_summary", stat)
clean = sum(s["num"] for s in stat["num_pg_by_state"] if s["name"] == "active+clean")
sys.exit(0 if clean == stat["num_pgs"] >= int(sys.argv[1]) else 1)' "$PGS"
}

wait_clean() {
    for _ in $(seq 180); do
        if all_clean; then return 0; fi
        sleep 0.5
    done
    ceph_ -s >&2 || true
    die "timed out waiting for clean placement groups"
}

live_pids() { # the daemons of DIR by their pid files, without stale pids
    local file pid
    for file in "$DIR"/run/*.pid; do
        [ -e "$file" ] || continue
        pid=$(<"$file")
        if [ -e "/proc/${pid:-none}/cmdline" ] && tr '\0' '\n' <"/proc/$pid/cmdline" | grep -qxF "$DIR/ceph.conf"; then echo "$pid"; fi
    done
}

stop_pids() { # PID...
    local signal pid alive
    for signal in TERM KILL; do
        for pid in "$@"; do kill -$signal "$pid" 2>/dev/null || true; done
        for _ in $(seq 60); do
            alive=0
            for pid in "$@"; do if kill -0 "$pid" 2>/dev/null; then alive=1; fi; done
            if [ $alive = 0 ]; then return 0; fi
            sleep 0.25
        done
    done
    die "still alive: $*"
}

stop_cluster() {
    local pids
    mapfile -t pids < <(live_pids)
    [ ${#pids[@]} -eq 0 ] || stop_pids "${pids[@]}"
}

command=${1:-}
case $command in
    up | purge) [ -n "${2:-}" ] || die "missing argument DIR" ;;
    *) sed -n '2,10p' "$0" >&2; exit 2 ;;
esac
mkdir -p "$2"
DIR=$(cd "$2" && pwd -P)
case $command in
    up) make_cluster; echo "ready; try: rbd -c $DIR/ceph.conf ls" ;;
    purge) stop_cluster; empty_ours; rmdir "$DIR" ;;
esac
