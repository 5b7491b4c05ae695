#!/bin/bash
# Ceph's S3 gateway on loopback, from Debian's packages, over the small cluster that
# testing/bench/ceph.sh makes. For `make test-all ONLY=radosgw`.
#
#   radosgw.sh run DIR COMMAND...   start it, run the command with OGEE_TEST_S3=HOST:PORT and OGEE_TEST_S3_KEYS=ID:SECRET, remove it all
#   radosgw.sh up DIR               start it and leave it running; prints the variables
#   radosgw.sh down DIR             stop it and remove DIR
#
# It has one user and one bucket, named `bucket`. Packages: testing/bench/install-deps.sh --radosgw.
set -euo pipefail

ceph_sh=$(cd "$(dirname "$0")/.." && pwd -P)/testing/bench/ceph.sh
gateway=client.rgw.ogee

die() { echo "radosgw.sh: $*" >&2; exit 1; }

free_port() { # below the range of outgoing connections
    local port
    for port in $(shuf -i 20000-29999 -n 100); do
        [ -n "$(ss -Htln "sport = :$port")" ] || { echo "$port"; return; }
    done
    die "no free port"
}

configure() { # the gateway's section, and who it is
    # Its seven pools with the default of 32 groups each are more than three OSDs may have.
    ceph config set global osd_pool_default_pg_num 8
    ceph auth get-or-create "$gateway" mon 'allow rw' osd 'allow rwx' -o "$DIR/gateway.keyring"
    cat >>"$DIR/ceph.conf" <<CONF
[$gateway]
keyring = $DIR/gateway.keyring
rgw_frontends = beast endpoint=$OGEE_TEST_S3
rgw_data = $DIR/gateway
log_file = $DIR/log/gateway.log
pid_file = $DIR/run/gateway.pid
CONF
}

up() {
    [ ! -e "$DIR/ceph.conf" ] || die "$DIR is in use; radosgw.sh down $DIR"
    OGEE_BENCH_OSD_GIB=${OGEE_BENCH_OSD_GIB:-2} "$ceph_sh" up "$DIR" >/dev/null </dev/null
    export CEPH_CONF=$DIR/ceph.conf
    OGEE_TEST_S3=127.0.0.1:$(free_port)
    OGEE_TEST_S3_KEYS=ogee:$(tr -d - </proc/sys/kernel/random/uuid)
    export OGEE_TEST_S3 OGEE_TEST_S3_KEYS OGEE_TEST_S3_SERVER=radosgw
    configure
    # `ceph.sh` stops whatever has its pid in DIR/run and DIR/ceph.conf among its arguments.
    radosgw -c "$DIR/ceph.conf" -n "$gateway" >"$DIR/log/gateway.start" 2>&1 </dev/null
    timeout 60 radosgw-admin user create --uid=ogee --display-name=ogee --access-key="${OGEE_TEST_S3_KEYS%%:*}" --secret-key="${OGEE_TEST_S3_KEYS#*:}" \
        --caps='user-policy=*' >"$DIR/log/user" 2>&1 || die "no user: $(tail -n 3 "$DIR/log/user")"
    # radosgw wants the digest of the body named and signed; curl of Debian 12 leaves it out.
    curl --silent --show-error --fail --retry 60 --retry-delay 1 --retry-connrefused --aws-sigv4 aws:amz:us-east-1:s3 --user "$OGEE_TEST_S3_KEYS" \
        --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' --request PUT "http://$OGEE_TEST_S3/bucket" >/dev/null ||
        die "no bucket: $(tail -n 3 "$DIR/log/gateway.log")"
}

command=${1:-}
case $command in
    run) [ $# -ge 3 ] || die "which DIR and COMMAND?" ;;
    up | down) [ $# -eq 2 ] || die "which DIR?" ;;
    *) sed -n '2,8p' "$0" >&2; exit 2 ;;
esac
mkdir -p "$2"
DIR=$(cd "$2" && pwd -P)
shift 2
case $command in
    run)
        trap '"$ceph_sh" purge "$DIR"' EXIT
        up
        "$@"
        ;;
    up) up; declare -p CEPH_CONF "${!OGEE_TEST_S3@}" ;;
    down) "$ceph_sh" purge "$DIR" ;;
esac
