#!/usr/bin/env bash
# Makes the Debian package of the Proxmox VE plugin: scripts/deb-proxmox.sh FOLDER.
# scripts/pack.sh calls it. DEBFULLNAME and DEBEMAIL name who made it.
set -euo pipefail
umask 022
out=$(realpath -m "$1")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
maintainer="${DEBFULLNAME:-Ogee maintainers} <${DEBEMAIL:-root@localhost}>"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
from=integrations/proxmox

install -D -m 644 -t "$root/usr/share/perl5/PVE/Storage/Custom" $from/OgeePlugin.pm
for unit in host mds chunkserver@; do
	install -D -m 644 -t "$root/usr/lib/systemd/system/ogee-$unit.service.d" $from/proxmox.conf
done
install -d "$root/usr/share/doc"
ln -s ogee "$root/usr/share/doc/ogee-proxmox"

install -D -m 755 -t "$root/DEBIAN" $from/postinst
# Proxmox's daemons then load their modules again.
echo "activate-noawait pve-api-updates" >"$root/DEBIAN/triggers"
kib=$(du -sk --exclude=DEBIAN "$root" | cut -f 1)
sed -e "s|@VERSION@|$version|" -e "s|@KIB@|$kib|" -e "s|@MAINTAINER@|$maintainer|" \
	$from/control.in >"$root/DEBIAN/control"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"

mkdir -p "$out"
package=$out/ogee-proxmox_${version}_all.deb
dpkg-deb --root-owner-group --build "$root" "$package" >/dev/null
echo "$package"
