#!/bin/bash
# Runs User-Mode Linux with its console on stdin and stdout:  uml.sh FOLDER OGEE
# FOLDER is an empty scratch folder. The guest has the program OGEE on its PATH. See uml-init.
set -euo pipefail
exec 2>&1
# Each process of the guest is a process of the host. In a PID namespace, they die with the kernel.
[ $$ = 1 ] || exec unshare --net --pid --fork --kill-child "$0" "$@"
folder=$1
here=$(dirname "${BASH_SOURCE[0]}")
for tool in linux.uml modprobe; do
    PATH=$PATH:/sbin command -v $tool >/dev/null ||
        { echo "$tool is missing; on Debian: apt-get install user-mode-linux kmod" >&2; exit 1; }
done
cc -O2 -shared -fPIC -Wl,-z,now -o "$folder/xstate.so" "$here/uml-xstate.c" -ldl
cp "$here/uml-init" "$folder/init"
"$here/../../scripts/copy-program.sh" "$2" "$folder/bin"

# The guest reaches this namespace's 127.0.0.1 under that very address.
ip link set lo up
ip tuntap add guest mode tap
ip address add 10.0.0.1/24 dev guest
ip link set guest up
echo 1 >/proc/sys/net/ipv4/conf/guest/route_localnet

# The guest's processes would inherit its kernel's rseq area, which the host writes to.
export GLIBC_TUNABLES=glibc.pthread.rseq=0 LD_PRELOAD=$folder/xstate.so
# Otherwise the guest's memory is a file there, and not in /dev/shm.
unset TMPDIR
exec linux.uml mem=512M rootfstype=hostfs ro quiet con=null con0=fd:0,fd:1 eth0=tuntap,guest \
    uml_dir="$folder" init="$folder/init"
