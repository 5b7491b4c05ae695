#!/bin/bash
# `ogee backup` beside restic and borg: a disk image full of real files is backed up, backed up
# again after a small change, and restored, all on this machine in one run, the tools taking turns.
#
#   backups.sh [GIB] [REPETITIONS]    sizes of the image and of the run; 10 and 3
#
# OGEE_BIN, RESTIC and BORG name the programs; IMAGE names a raw image of that size to use instead of
# a new one. The result replaces its part of BENCHMARKS.md. Needs root, and five times GIB of room.
# Ogee reads the disk from a volume with three replicas, the others from a file. All three encrypt.
# Each step begins with an empty page cache and ends with a sync.
set -euo pipefail

gib=${1:-10}
repetitions=${2:-3}
ogee=${OGEE_BIN:?names the ogee program}
restic=${RESTIC:-restic}
borg=${BORG:-borg}
report=$(realpath "$(dirname "$0")/../../BENCHMARKS.md")
home=$(mktemp -d /var/tmp/ogee-bench-backups.XXXXXX)
export OGEE_DIR=$home/cluster OGEE_REPO=file://$home/ogee OGEE_REPO_KEY_FILE=$home/key
export RESTIC_REPOSITORY=$home/restic RESTIC_PASSWORD=bench RESTIC_CACHE_DIR=$home/restic-cache
export BORG_REPO=$home/borg BORG_PASSPHRASE=bench BORG_BASE_DIR=$home/borg-home

clean() {
    "$ogee" dev destroy --yes >/dev/null 2>&1 || true
    rm -rf "$home"
}
trap clean EXIT
trap "exit 1" INT TERM

# An ext4 image that is full to four fifths with files of this machine.
make_image() {
    local left=$((gib * 1024 * 8 / 10)) size path
    while read -r size path; do
        [ "$size" -gt 0 ] && [ "$size" -le "$left" ] || continue
        mkdir -p "$home/files$(dirname "$path")"
        cp -al "$path" "$home/files$path" 2>/dev/null || cp -a "$path" "$home/files$path"
        left=$((left - size))
    done < <(du -xsm /usr/*/* /opt/* ~/.rustup/* ~/.pyenv/* 2>/dev/null | sort -rn)
    truncate -s "${gib}G" "$home/disk.raw"
    mke2fs -q -t ext4 -d "$home/files" "$home/disk.raw"
    rm -rf "$home/files"
}

# 64 writes of 512 KiB, spread over the whole disk, the same on the file and on the volume.
change() { # TARGET ROUND
    local i commands=()
    for i in $(seq 0 63); do
        head -c 512K /dev/urandom >"$home/patch.$i"
        commands+=(-c "write -q -s $home/patch.$i $((i * gib * 16 + $2))M 512K")
    done
    qemu-io -f raw "${commands[@]}" "$home/disk.raw" >/dev/null
    "$ogee" nbd serve vm --socket "$home/nbd" >/dev/null 2>&1 &
    local server=$!
    until [ -S "$home/nbd" ]; do kill -0 $server && sleep 0.1; done
    qemu-io -f raw "${commands[@]}" "nbd+unix:///vm?socket=$home/nbd" >/dev/null
    kill -INT $server
    wait $server || true
    rm -f "$home"/patch.*
    sync
}

# Jiffies that the cluster has used.
cluster_cpu() {
    local pids
    pids=$(pgrep -f "$OGEE_DIR" | grep -vx $$ || true)
    for pid in $pids; do cut -d ')' -f 2 "/proc/$pid/stat" 2>/dev/null; done |
        awk '{ sum += $12 + $13 } END { print sum + 0 }'
}

stored() { # MiB in the repository of a tool
    du -sm --apparent-size "$home/$1" | cut -f 1
}

measure() { # TOOL STEP COMMAND...
    local tool=$1 step=$2 before after
    shift 2
    sync && echo 1 >/proc/sys/vm/drop_caches
    before=$(cluster_cpu)
    TIMEFORMAT='%R %U %S'
    { time { "$@" >"$home/output" 2>&1 && sync -f "$home"; } 2>"$home/stderr"; } 2>"$home/time" || {
        cat "$home/output" "$home/stderr" >&2
        exit 1
    }
    after=$(cluster_cpu)
    awk -v tool="$tool" -v step="$step" -v ticks=$((after - before)) -v stored="$(stored "$tool")" \
        -v hz="$(getconf CLK_TCK)" \
        '{ printf "%s\t%s\t%.1f\t%.1f\t%d\n", tool, step, $1, $2 + $3 + ticks / hz, stored }' \
        "$home/time" | tee -a "$home/results"
}

new_cluster() { # CHUNKSERVERS
    [ ! -d "$OGEE_DIR" ] || "$ogee" dev destroy --yes >/dev/null
    "$ogee" dev up --chunkservers "$1" >/dev/null
}

round() {
    local n=$1
    new_cluster 3
    "$ogee" image import "$home/disk.raw" vm
    rm -rf "$home/ogee" "$home/restic" "$home/borg" "$home/restic-cache" "$home/borg-home"
    "$ogee" backup init >/dev/null
    "$restic" init --quiet
    "$borg" init --encryption repokey-blake2 2>/dev/null
    cd "$home"
    measure ogee first "$ogee" backup create vm
    measure restic first "$restic" backup --quiet disk.raw
    measure borg first "$borg" create ::first disk.raw
    change vm "$n"
    measure ogee second "$ogee" backup create vm
    measure restic second "$restic" backup --quiet disk.raw
    measure borg second "$borg" create ::second disk.raw
    new_cluster 3
    measure ogee replicated "$ogee" restore vm restored
    # These two run at the disk's speed, which changes from minute to minute.
    for turn in 1 2 3; do
        new_cluster 1
        measure ogee restore "$ogee" restore vm restored
        [ "$turn" != 1 ] || "$ogee" export restored - | cmp - disk.raw
        "$ogee" dev destroy --yes >/dev/null
        measure restic restore "$restic" restore --quiet --sparse latest --target "$home/out"
        rm -rf "$home/out"
    done
    mkdir "$home/out"
    cd "$home/out"
    measure borg restore "$borg" extract --sparse ::second
    cd "$home"
    rm -rf "$home/out"
}

median() { # TOOL STEP COLUMN
    awk -F '\t' -v t="$1" -v s="$2" -v c="$3" '$1 == t && $2 == s { print $c }' "$home/results" |
        sort -n | awk '{ v[NR] = $1 } END { print v[int((NR + 1) / 2)] }'
}

table() {
    local step tool text
    echo "## Backups beside restic and borg"
    echo
    echo "- date: $(date -u '+%Y-%m-%d %H:%M UTC')"
    echo "- CPU: $(nproc) x $(sed -n 's/^model name.*: //p' /proc/cpuinfo | head -n 1)"
    echo "- $("$ogee" --version) ($(basename "$(dirname "$ogee")") build), $("$restic" version | cut -d ' ' -f 1,2), $("$borg" --version)"
    echo "- image: ext4, $gib GiB, with $(du -m "$home/disk.raw" | cut -f 1) MiB of files of this" \
        "machine; median of $repetitions rounds"
    echo
    echo "Ogee backs up a volume with three replicas, the others a file. The cluster's CPU time"
    echo "counts. All encrypt. The second backup follows 64 writes of 512 KiB."
    echo "In each round Ogee and restic restore one copy three times, taking turns."
    echo
    echo "| | tool | seconds | CPU seconds | repository MiB |"
    echo "| --- | --- | --: | --: | --: |"
    for step in first second restore; do
        text="$step backup"
        [ "$step" != restore ] || text="restore, one copy"
        for tool in ogee restic borg; do
            echo "| $text | $tool | $(median $tool $step 3) | $(median $tool $step 4) |" \
                "$(median $tool $step 5) |"
        done
    done
    echo "| restore, three replicas on one disk | ogee | $(median ogee replicated 3) |" \
        "$(median ogee replicated 4) | |"
}

(umask 077 && openssl rand -hex 32 >"$home/key")
if [ -n "${IMAGE:-}" ]; then cp --sparse=always "$IMAGE" "$home/disk.raw"; else make_image; fi
for n in $(seq "$repetitions"); do round "$n"; done
table | tee "$home/table"
begin='<!-- make bench-backups: begin -->' end='<!-- make bench-backups: end -->'
grep -qF "$begin" "$report" || printf '\n%s\n%s\n' "$begin" "$end" >>"$report"
sed -i -e "/$begin/,/$end/{/$begin/r $home/table" -e "/$begin/!{/$end/!d}}" "$report"
