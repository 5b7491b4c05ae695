#!/bin/sh
# install.sh LIBOGEE.SO PREFIX: installs the library, its header and its pkg-config file.
# DESTDIR is put before PREFIX, for packages.
set -eu
here=$(dirname "$0") prefix=$2
to=${DESTDIR:-}$prefix
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$here/../../Cargo.toml")
install -D -m 644 "$1" "$to/lib/libogee.so.0"
ln -sf libogee.so.0 "$to/lib/libogee.so"
install -D -m 644 "$here/ogee.h" "$to/include/ogee.h"
install -d "$to/lib/pkgconfig"
sed -e "s|@PREFIX@|$prefix|" -e "s|@VERSION@|$version|" "$here/ogee.pc.in" \
	>"$to/lib/pkgconfig/ogee.pc"
