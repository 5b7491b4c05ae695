#!/usr/bin/env bash
# Makes the Debian package of a built `ogee`: scripts/deb.sh BINARY FOLDER. `make deb` calls it.
#
# The package has the version of Cargo.toml, the dependencies of the binary, and man pages and
# completion that the binary writes itself. The same binary and commit give the same package.
# DEBFULLNAME and DEBEMAIL name who made it.
set -euo pipefail
umask 022
binary=$(realpath "$1")
out=$2
cd "$(dirname "${BASH_SOURCE[0]}")/.."

die() { echo "deb: $*" >&2; exit 1; }
for tool in dpkg-deb dpkg-shlibdeps strip; do
	command -v $tool >/dev/null || die "no $tool; install it: apt-get install dpkg-dev binutils"
done
[ -x "$binary" ] || die "$binary is not executable"
[[ $("$binary" --version) != *test-hooks* ]] ||
	die "$binary was built for tests; package a release build: make deb"
library=$(dirname "$binary")/libogee.so
[ -f "$library" ] || die "$library is missing; cargo build --release makes it beside ogee"

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
architecture=$(dpkg --print-architecture)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
maintainer="${DEBFULLNAME:-Ogee maintainers} <${DEBEMAIL:-root@$(hostname)}>"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
share=$root/usr/share
doc=$share/doc/ogee

install -D -m 755 "$binary" "$root/usr/bin/ogee"
DESTDIR=$root bindings/c/install.sh "$library" /usr
strip --strip-unneeded "$root/usr/bin/ogee" "$root/usr/lib/libogee.so.0"
env -u MAKEFLAGS -u MAKELEVEL make -s install-units DESTDIR="$root" PREFIX=/usr DISTRO=debian
install -D -m 644 -t "$root/etc/ogee" packaging/etc/*
install -D -m 644 -t "$doc/examples" packaging/examples/* integrations/libvirt/apparmor/libvirt-qemu
install -m 644 packaging/debian/copyright "$doc/copyright"
install -m 644 -t "$doc" docs/guide/*.md docs/guide/*.png
gzip -9n <CHANGELOG.md >"$doc/NEWS.gz"
printf 'ogee (%s) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n -- %s  %s\n' \
	"$version" "$maintainer" "$(date -uRd "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$doc/changelog.gz"

"$binary" manual "$work/manual" >"$work/said" ||
	die "$binary cannot write its man pages: it is older than this script"
install -d "$share/man/man1"
gzip -9n "$work"/manual/man1/*
mv "$work"/manual/man1/* "$share/man/man1/"
install -D -m 644 packaging/prometheus/ogee.rules.yml "$share/ogee/prometheus/ogee.rules.yml"
install -D -m 644 packaging/grafana/ogee.json "$share/ogee/grafana/ogee.json"
install -D -m 644 "$work/manual/ogee.bash" "$share/bash-completion/completions/ogee"
install -D -m 644 "$work/manual/_ogee" "$share/zsh/vendor-completions/_ogee"
install -D -m 644 "$work/manual/ogee.fish" "$share/fish/vendor_completions.d/ogee.fish"

install -D -m 755 -t "$root/DEBIAN" packaging/debian/{postinst,prerm,postrm}
echo "activate-noawait ldconfig" >"$root/DEBIAN/triggers"
echo "libogee 0 ogee (>= $version)" >"$root/DEBIAN/shlibs"
(cd "$root" && find etc -type f | sort | sed 's#^#/#') >"$root/DEBIAN/conffiles"
# dpkg-shlibdeps wants the folder of a source package around it.
mkdir "$work/debian"
printf 'Source: ogee\n\nPackage: ogee\nArchitecture: any\n' >"$work/debian/control"
depends=$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/ogee" | sed -n 's/^shlibs:Depends=//p')
kib=$(du -sk --exclude=DEBIAN "$root" | cut -f 1)
sed -e "s|@VERSION@|$version|" -e "s|@ARCHITECTURE@|$architecture|" -e "s|@KIB@|$kib|" \
	-e "s|@MAINTAINER@|$maintainer|" -e "s|@DEPENDS@|$depends|" \
	packaging/debian/control.in >"$root/DEBIAN/control"
(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"

mkdir -p "$out"
package=$out/ogee_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$root" "$package" >"$work/said"
echo "$package"
