#!/bin/bash
# In a versioned bucket, radosgw 16.2.15 ignores `If-None-Match: *`, and a lock changes a date.
#
# 1. A second `PUT` with that header gets 412 in a plain bucket. In a versioned one it gets 200, and
#    becomes the current version. Two writers then both believe that they have created the object.
# 2. PutObjectRetention sets the version's LastModified to now. A listing shows the old date until
#    the key gets a newer version. A restore to a point in time then misses the object.
#
# MinIO does neither. Needs root on Debian 12: installs Ceph, runs it in memory on loopback, and
# fails if the behaviour has changed.
set -euo pipefail
command -v radosgw >/dev/null || {
    apt-get -qq update
    DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends \
        {ceph-mon,ceph-osd,ceph-common,radosgw}'=16.2.15*' curl >/dev/null
}
radosgw --version | grep -F ' 16.2.15 '
dir=$(mktemp -d)
trap '{ kill -9 $(jobs -p); wait; } 2>/dev/null; rm -rf "$dir"' EXIT
port=$(shuf -n 1 -i 20000-29998)
export CEPH_CONF=$dir/ceph.conf
cat >"$CEPH_CONF" <<CONF
[global]
fsid = $(cat /proc/sys/kernel/random/uuid)
mon_host = v2:127.0.0.1:$((port + 1))
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
ms_mon_client_mode = crc
run_dir = $dir
log_file = $dir/\$name.log
mon_cluster_log_file = $dir/cluster.log
mon_data = $dir/mon
mon_data_avail_crit = 0
osd_data = $dir/osd
osd_objectstore = memstore
osd_pool_default_size = 1
osd_pool_default_pg_num = 1
rgw_data = $dir
rgw_frontends = beast endpoint=127.0.0.1:$port
[osd]
public_addr = 127.0.0.1
cluster_addr = 127.0.0.1
CONF
mkdir "$dir/osd"
{
    ceph-mon -i a --mkfs
    ceph-mon -i a -f &
    ceph osd create
    ceph-osd -i 0 --mkfs
    ceph-osd -i 0 -f &
    radosgw-admin user create --uid=u --display-name=u --access-key=id --secret-key=secret
    radosgw -f &
} >"$dir/start.log" 2>&1

call() { # METHOD PATH [curl options]: prints the status
    curl -s -o "$dir/answer" -w '%{http_code}' --retry 60 --retry-delay 1 --retry-connrefused \
        --aws-sigv4 aws:amz:us-east-1:s3 --user id:secret -H 'Content-Type: text/plain' \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -X "$1" "http://127.0.0.1:$port/$2" "${@:3}"
}
must() { [ "$(call "$@")" = 200 ] || { cat "$dir/answer" >&2; exit 1; }; }
create() { call PUT "$1/object" -H 'If-None-Match: *' -d text; }
oldest() { must GET 'locked?prefix=dated&versions='; grep -oP "<$1>\K[^<]*" "$dir/answer" | tail -n 1; }

must PUT plain
must PUT locked -H 'x-amz-bucket-object-lock-enabled: true'
answers="plain $(create plain) $(create plain), versioned $(create locked) $(create locked)"
echo "two PUTs with If-None-Match: $answers"
[ "$answers" = 'plain 200 412, versioned 200 200' ]

must PUT locked/dated -d one
written=$(oldest LastModified)
sleep 2
must PUT "locked/dated?retention=&versionId=$(oldest VersionId)" -d "<Retention><Mode>GOVERNANCE</Mode>
    <RetainUntilDate>$(date -u -d tomorrow +%FT%TZ)</RetainUntilDate></Retention>"
locked=$(oldest LastModified)
must PUT locked/dated -d two
superseded=$(oldest LastModified)
echo "date of the first version: written $written, locked $locked, superseded $superseded"
[[ $locked = "$written" && $superseded > $written ]]
