#!/bin/bash
# Makes an ext4 image with QEMU's guest agent, for the guest of mkimage.sh:  mkagent.sh IMAGE
# The guest mounts it on /agent and runs /agent/start. While /tmp/gate exists there, a freeze
# creates /tmp/waiting and waits.
#
# The package is only unpacked: installed, it would open this machine to its own hypervisor. Its
# libraries are the host's; QEMU needs the same ones.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
image=$(realpath "$1")
packages=${OGEE_CACHE:-$HOME/.cache/ogee-vm}/packages
work=$(mktemp -d "$packages/.agent.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"

if [ ! -e "$packages/qemu-ga" ]; then
    apt=(apt-get -q -o APT::Sandbox::User= -o Acquire::Retries=3)
    if ! "${apt[@]}" download qemu-guest-agent; then
        # The system's package lists are missing or old.
        mkdir -p lists/partial
        apt+=(-o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work")
        "${apt[@]}" update
        "${apt[@]}" download qemu-guest-agent
    fi
    dpkg-deb -x qemu-guest-agent_*.deb unpacked
    mv unpacked/usr/sbin/qemu-ga "$packages/"
fi

mkdir root
cp "$packages/qemu-ga" root/
ldd root/qemu-ga | grep -o '/[^ ]*' | xargs cp -t root
find "$packages/$(head -n 1 "$packages/chosen")" -name 'virtio_console.ko*' \
    -exec xz -dcf {} + >root/virtio_console.ko
cat >root/start <<'END'
#!/bin/sh
set -e
[ ! -s /agent/virtio_console.ko ] || insmod /agent/virtio_console.ko
until [ -c /dev/vport*p1 ]; do usleep 10000; done
exec /agent/ld-linux-x86-64.so.2 --library-path /agent /agent/qemu-ga --path /dev/vport*p1 \
    --statedir /tmp --fsfreeze-hook=/agent/hook
END
cat >root/hook <<'END'
#!/bin/sh
while [ "$1" = freeze -a -e /tmp/gate ]; do : >/tmp/waiting; usleep 100000; done
rm -f /tmp/waiting
END
chmod 755 root/start root/hook
mke2fs -q -t ext4 -b 4096 -d root "$image" 24M
