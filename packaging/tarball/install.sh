#!/bin/sh
# Installs or upgrades Ogee in /usr/local, with its systemd units and users: ./install.sh
# Removes it, but neither data nor configuration: ./install.sh --remove
#
# It runs the scripts of the Debian package. If it is interrupted, run it again.
set -eu
umask 022
cd "$(dirname "$0")"
# The check for guests must find ogee, and sudo may have dropped /usr/local from the PATH.
export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
die() { echo "ogee: $*" >&2; exit 1; }

case $* in "" | --remove) ;; *) die "usage: install.sh [--remove]" ;; esac
[ "$(id -u)" = 0 ] || die "run install.sh as root"
[ ! -e /usr/bin/ogee ] || die "a package has installed Ogee on this host; continue using packages"
command -v systemd-sysusers >/dev/null || die "this host has no systemd; copy bin/ogee by hand"
# They differ in the group that QEMU runs in.
if [ -e /etc/debian_version ]; then system=system/debian; else system=system/fedora; fi

each_file() { # calls FUNCTION SOURCE TARGET
	find bin include lib share ! -type d | while read -r file; do "$1" "$file" "/usr/local/$file"; done
	find $system ! -type d | while read -r file; do "$1" "$file" "${file#"$system"}"; done
}

# By renaming, so that a daemon that starts meanwhile gets a whole program.
put() {
	mkdir -p "${2%/*}"
	if [ -L "$1" ]; then
		cp -Pf "$1" "$2.new"
	else
		if [ -x "$1" ]; then mode=755; else mode=644; fi
		install -m $mode "$1" "$2.new"
	fi
	mv -f "$2.new" "$2"
}

remove() { rm -f "$2"; }

if [ "$*" = --remove ]; then
	system/prerm remove
	each_file remove
	ldconfig
	system/postrm remove
else
	version=$(bin/ogee --version) || die "the program does not run on this host; nothing was changed"
	if [ -e /usr/local/bin/ogee ]; then older=older; else older=; fi
	each_file put
	sync --file-system /usr/local/bin /usr/lib /etc
	ldconfig
	system/postinst configure "$older"
	echo "installed $version in /usr/local"
fi
