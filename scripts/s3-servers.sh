#!/bin/bash
# Runs the S3 tests of backups against MinIO, SeaweedFS, Garage and rclone, on loopback.
#
#   s3-servers.sh install DIR             install the four from conda-forge (needs micromamba)
#   s3-servers.sh run DIR NAME COMMAND... start one, run the command, remove it
#   s3-servers.sh test DIR CARGO-TEST...  run `cargo test ... --` with each, and print what came of it
#
# NAME is minio, seaweedfs, garage or rclone. The command gets OGEE_TEST_S3=HOST:PORT and
# OGEE_TEST_S3_KEYS=ID:SECRET; there is a bucket named `bucket`.
set -euo pipefail

# Servers that replace what they are told to create. Ogee must refuse them.
unfit='garage rclone'
all='minio seaweedfs garage rclone'

die() { echo "s3-servers.sh: $*" >&2; exit 1; }

install() {
    [ -x "$DIR/bin/mc" ] && return
    command -v micromamba >/dev/null ||
        die "micromamba is missing; see https://mamba.readthedocs.io"
    micromamba create --quiet --yes --prefix "$DIR" --channel conda-forge --override-channels \
        minio-server minio-client seaweedfs garage rclone
}

# So many, below the range of outgoing connections, and free 10000 above: SeaweedFS has gRPC there.
free_ports() {
    local port found=0
    for port in $(shuf -i 10000-19999 -n 400); do
        [ -z "$(ss -Htln "sport = :$port or sport = :$((port + 10000))")" ] || continue
        echo "$port"
        found=$((found + 1))
        [ "$found" -lt "$1" ] || return 0
    done
    die "no free ports"
}

version() {
    case $1 in
        minio) "$DIR/bin/minio" --version | sed -n '1s/.*RELEASE\.\([0-9-]*\)T.*/\1/p' ;;
        seaweedfs) "$DIR/bin/weed" version | grep -o '[0-9]\.[0-9]*' | head -n 1 ;;
        garage) basename "$DIR"/conda-meta/garage-*.json | cut -d - -f 2 ;;
        rclone) "$DIR/bin/rclone" version | sed -n '1s/rclone v//p' ;;
    esac
}

start() { # in the background, in the folder $home
    local bin=$DIR/bin ports
    mapfile -t ports < <(free_ports 4)
    OGEE_TEST_S3=127.0.0.1:${ports[0]}
    local id=GK${key:0:24} secret=$key
    OGEE_TEST_S3_KEYS=$id:$secret
    export OGEE_TEST_S3 OGEE_TEST_S3_KEYS OGEE_TEST_S3_SERVER=$1
    case $1 in
        minio)
            # For s3-user.sh.
            export OGEE_TEST_MC=$bin/mc MC_CONFIG_DIR=$home/mc
            export MC_HOST_test=http://$OGEE_TEST_S3_KEYS@$OGEE_TEST_S3
            export MINIO_BROWSER=off MINIO_UPDATE=off
            MINIO_ROOT_USER=$id MINIO_ROOT_PASSWORD=$secret exec_in_background \
                "$bin/minio" server --address "$OGEE_TEST_S3" \
                --console-address "127.0.0.1:${ports[1]}" "$home/data"
            ;;
        seaweedfs)
            cat >"$home/s3.json" <<JSON
{"identities": [{"name": "ogee", "credentials": [{"accessKey": "$id", "secretKey": "$secret"}],
  "actions": ["Admin", "Read", "Write", "List", "Tagging"]}]}
JSON
            exec_in_background "$bin/weed" server -dir="$home/data" \
                -ip=127.0.0.1 -ip.bind=127.0.0.1 \
                -volume.max=20 -master.volumeSizeLimitMB=64 -master.port="${ports[1]}" \
                -volume.port="${ports[2]}" -filer -filer.port="${ports[3]}" \
                -s3 -s3.port="${ports[0]}" -s3.port.iceberg=0 -s3.config="$home/s3.json"
            ;;
        garage)
            cat >"$home/garage.toml" <<TOML
metadata_dir = "$home/meta"
data_dir = "$home/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:${ports[1]}"
rpc_public_addr = "127.0.0.1:${ports[1]}"
rpc_secret = "$key"
[s3_api]
s3_region = "us-east-1"
api_bind_addr = "$OGEE_TEST_S3"
TOML
            export GARAGE_CONFIG_FILE=$home/garage.toml
            exec_in_background "$bin/garage" server
            local node
            for _ in $(seq 100); do
                "$bin/garage" status >/dev/null 2>&1 && break
                sleep 0.1
            done
            node=$("$bin/garage" node id -q 2>/dev/null)
            {
                "$bin/garage" layout assign -z a -c 1G "${node%%@*}"
                "$bin/garage" layout apply --version 1
                "$bin/garage" key import --yes -n ogee "$id" "$secret"
                "$bin/garage" bucket create bucket
                "$bin/garage" bucket allow --read --write --owner bucket --key "$id"
            } >>"$home/log" 2>&1
            ;;
        rclone)
            mkdir "$home/data/bucket"
            exec_in_background "$bin/rclone" serve s3 --addr "$OGEE_TEST_S3" \
                --auth-key "$id,$secret" "$home/data"
            ;;
        *) die "which server? $all" ;;
    esac
}

exec_in_background() {
    "$@" >>"$home/log" 2>&1 </dev/null &
    server=$!
}

stop() {
    [ -z "$server" ] || { kill "$server" && wait "$server"; } 2>/dev/null || true
    rm -rf "$home"
}

run() {
    local name=$1 status
    shift
    home=$(mktemp -d "${TMPDIR:-/var/tmp}/ogee-s3-$name.XXXXXX")
    mkdir "$home/data"
    key=$(od -An -vtx1 -N32 /dev/urandom | tr -d ' \n')
    server=
    trap stop EXIT
    start "$name"
    # Makes the bucket; those that have it say 409.
    for _ in $(seq 300); do
        kill -0 "$server" || die "$name ended: $(tail -n 5 "$home/log")"
        status=$(curl --silent --output /dev/null --write-out '%{http_code}' --request PUT \
            --aws-sigv4 aws:amz:us-east-1:s3 --user "$OGEE_TEST_S3_KEYS" \
            --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "http://$OGEE_TEST_S3/bucket" || true)
        case $status in 200 | 409) break ;; *) sleep 0.2 ;; esac
    done
    case $status in
        200 | 409) ;;
        *) die "$name makes no bucket ($status): $(tail -n 5 "$home/log")" ;;
    esac
    "$@"
}

test_all() { # each in a shell of its own, which cleans up
    local name failed=0 result
    for name in $all; do
        case " $unfit " in
            *" $name "*)
                result='refused: it replaces what exists'
                OGEE_TEST_S3_UNFIT=1 "$0" run "$DIR" "$name" "$@" s3::fitness::a_server_that_replaces
                ;;
            *)
                result='every test passed'
                "$0" run "$DIR" "$name" "$@" s3:: --test-threads 1
                ;;
        esac || { result=FAILED; failed=1; }
        printf '%-12s %-12s %s\n' "$name" "$(version "$name")" "$result" >>"$DIR/results"
    done
    cat "$DIR/results"
    return $failed
}

[ $# -ge 2 ] || { sed -n '2,9p' "$0" >&2; exit 2; }
command=$1
mkdir -p "$2"
DIR=$(cd "$2" && pwd -P)
shift 2
case $command in
    install) install ;;
    run) [ $# -ge 2 ] || die "which server and command?"; run "$@" ;;
    test)
        [ $# -ge 1 ] || die "which command runs the tests?"
        install
        rm -f "$DIR/results"
        test_all "$@"
        ;;
    *) sed -n '2,9p' "$0" >&2; exit 2 ;;
esac
