#!/bin/bash
# virt-clone 5.0.0 (Debian 13) gives the clone the original's writable vhost-user disk, without a
# warning, even if --file names a new disk. It refuses an NBD disk, which it cannot copy either.
#
# Installs virt-clone in a folder of its own (root, mmdebstrap), clones a domain with libvirt's test
# driver, and fails if the behaviour has changed. It prints:
#   <source type="unix" path="/run/original.sock"/>
set -euo pipefail
version=1:5.0.0-5+deb13u1
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mmdebstrap --quiet --mode=root --variant=essential --include="virtinst=$version" \
    trixie "$dir/root" >"$dir/log" 2>&1 || { cat "$dir/log"; exit 1; }
cat >"$dir/root/original.xml" <<'END'
<domain type='test'><name>original</name><memory>65536</memory><os><type>hvm</type></os>
<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>
<devices><disk type='vhostuser' device='disk'><driver name='qemu' type='raw'/>
<source type='unix' path='/run/original.sock'/>
<target dev='vda' bus='virtio'/></disk></devices></domain>
END
chroot "$dir/root" virt-clone --connect test:///default --original-xml /original.xml \
    --name copy --file /copy.img --print-xml >"$dir/said" 2>&1
grep original.sock "$dir/said" && ! grep WARNING "$dir/said" ||
    { echo 'virt-clone has changed'; exit 1; }
