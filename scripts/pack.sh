#!/usr/bin/env bash
# Packs a build into the files of a release: scripts/pack.sh BUILT DIST [PART...]
#
# BUILT has ogee, libogee.so and lib_ogee.so. Nothing is compiled, and all parts get the same program.
# DEBFULLNAME and DEBEMAIL name the maker, and REGISTRY is where the chart looks for the image.
# TRIAL=1 is for tests: it takes any build, adds its shared RocksDB, and compresses little.
set -euo pipefail
umask 022
die() { echo "pack: $*" >&2; exit 1; }

[ $# -ge 2 ] || die "usage: scripts/pack.sh BUILT DIST [PART...]"
built=$(realpath "$1")
dist=$(realpath -m "$2")
shift 2
parts=(deb rpm tarball wheels image chart sbom)
for part; do
	[[ " ${parts[*]} " = *" $part "* ]] || die "unknown part $part; use some of: ${parts[*]}"
done
[ $# = 0 ] || parts=("$@")
cd "$(dirname "${BASH_SOURCE[0]}")/.."

trial=${TRIAL:-}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
machine=$(uname -m)
architecture=$(dpkg --print-architecture)
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || date +%s)}
export SOURCE_DATE_EPOCH
maintainer="${DEBFULLNAME:-Ogee maintainers} <${DEBEMAIL:-root@localhost}>"
repository=${REGISTRY:-localhost}/ogee

check_build() {
	local file said commit
	for file in ogee libogee.so lib_ogee.so; do
		[ -f "$built/$file" ] || die "$built/$file is missing; run: make release"
	done
	[ -z "$trial" ] || return 0
	said=$("$built/ogee" --version)
	[[ $said != *test-hooks* ]] || die "$built/ogee was built for tests; run: make release"
	# The units, the header, the Python code and the SBOM come from these sources.
	commit=${OGEE_COMMIT:-$(git --git-dir=.git rev-parse --short=10 HEAD 2>/dev/null || true)}
	[[ $said = "ogee $version "*"$commit"* ]] ||
		die "$built has $said, but these sources are $version ($commit); run: make release"
	scripts/check-portable.sh "$built"/{ogee,libogee.so,lib_ogee.so}
}

# Makes the files that depend on neither the distribution nor the prefix.
stage() {
	local share=$staged/share doc=$staged/share/doc/ogee
	mkdir -p "$staged/bin" "$share/man"
	if [ -n "$trial" ]; then
		scripts/copy-program.sh "$built/ogee" "$work/linked"
		cp -r "$work/linked/ogee-libs" "$staged/bin"
	fi
	strip --strip-unneeded -o "$staged/bin/ogee" "$built/ogee"
	strip --strip-unneeded -o "$work/libogee.so" "$built/libogee.so"

	install -D -m 644 -t "$doc/examples" packaging/examples/*
	install -m 644 -t "$doc" LICENSE packaging/debian/copyright docs/guide/*.{md,png}
	install -m 644 SECURITY.md "$doc"
	sed -i -e 's#](\.\./\.\./SECURITY#](SECURITY#g' -e 's#](docs/guide/#](#g' "$doc"/*.md
	gzip -9n <CHANGELOG.md >"$doc/NEWS.gz"
	scripts/sbom.py "$work/sbom.json" "$work/THIRD-PARTY"
	gzip -9n <"$work/THIRD-PARTY" >"$doc/THIRD-PARTY.gz"
	install -D -m 644 -t "$share/ogee/prometheus" packaging/prometheus/ogee.rules.yml
	install -D -m 644 -t "$share/ogee/grafana" packaging/grafana/ogee.json

	"$staged/bin/ogee" admin manual "$work/manual" >/dev/null
	gzip -9n "$work"/manual/man1/*
	mv "$work/manual/man1" "$share/man"
	install -D -m 644 "$work/manual/ogee.bash" "$share/bash-completion/completions/ogee"
	install -D -m 644 -t "$share/zsh/site-functions" "$work/manual/_ogee"
	install -D -m 644 -t "$share/fish/vendor_completions.d" "$work/manual/ogee.fish"
}

add_program() { # ROOT PREFIX
	mkdir -p "$1$2"
	cp -rl "$staged"/* "$1$2"
	DESTDIR=$1 bindings/c/install.sh "$work/libogee.so" "$2"
}

add_units() { # ROOT PREFIX DISTRO
	env -u MAKEFLAGS -u MAKELEVEL make -s install-units DESTDIR="$1" PREFIX="$2" DISTRO="$3"
	# The default settings stay out of /etc/ogee, so that a purge cannot delete edited ones.
	# postinst copies the missing files there.
	install -D -m 644 -t "$1/usr/lib/ogee/defaults" packaging/etc/*
}

archive() { # FOLDER MEMBER...
	tar --create --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$@"
}

# Each part works in the empty folder $root, and leaves its files in $out.

pack_deb() {
	add_program "$root" /usr
	add_units "$root" /usr debian
	mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
	printf 'ogee (%s) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n -- %s  %s\n' \
		"$version" "$maintainer" "$(date -uRd "@$SOURCE_DATE_EPOCH")" |
		gzip -9n >"$root/usr/share/doc/ogee/changelog.gz"
	local kib
	kib=$(du -sk --apparent-size "$root" | cut -f 1)

	install -D -m 755 -t "$root/DEBIAN" packaging/debian/{postinst,prerm,postrm}
	echo "activate-noawait ldconfig" >"$root/DEBIAN/triggers"
	echo "libogee 0 ogee (>= $version)" >"$root/DEBIAN/shlibs"
	(cd "$root" && find etc -type f | sort | sed 's#^#/#') >"$root/DEBIAN/conffiles"
	(cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
	sed -e "s|@VERSION@|$version|" -e "s|@ARCHITECTURE@|$architecture|" -e "s|@KIB@|$kib|" \
		-e "s|@MAINTAINER@|$maintainer|" packaging/debian/control.in >"$root/DEBIAN/control"
	dpkg-deb --root-owner-group ${trial:+-Zzstd -z1} --build "$root" "$out" >/dev/null
	scripts/deb-proxmox.sh "$out" >/dev/null
}

pack_rpm() {
	add_program "$root" /usr
	mv "$root"/usr/{lib,lib64}
	sed -i 's#}/lib #}/lib64 #' "$root/usr/lib64/pkgconfig/ogee.pc"
	# rpmbuild looks only at executable libraries.
	chmod 755 "$root/usr/lib64/libogee.so.0"
	add_units "$root" /usr fedora
	rpmbuild --quiet -bb packaging/rpm/ogee.spec --define "_topdir $work/rpmbuild" \
		--define "ogee_version $version" --define "ogee_root $root" --define "packager $maintainer" \
		--define "ogee_scripts $PWD/packaging/debian" ${trial:+--define "ogee_trial 1"}
	mv "$work"/rpmbuild/RPMS/*/*.rpm "$out"
}

pack_tarball() {
	local name=ogee-$version-linux-$machine distro
	add_program "$root" /usr/local
	mv "$root/usr/local" "$root/$name"
	for distro in debian fedora; do add_units "$root/$name/system/$distro" /usr/local $distro; done
	install -m 755 -t "$root/$name/system" packaging/debian/{postinst,prerm,postrm}
	install -m 755 -t "$root/$name" packaging/tarball/install.sh
	archive "$root" "$name" | gzip -n ${trial:+-1} >"$out/$name.tar.gz"
}

pack_wheels() {
	mkdir "$root"/{sdk,cinder}
	archive bindings/python --exclude={__pycache__,'*.so'} ogee | tar -x -C "$root/sdk"
	strip --strip-unneeded -o "$root/sdk/ogee/_ogee.abi3.so" "$built/lib_ogee.so"
	# Not manylinux, whose wheels may not use the system's OpenSSL.
	scripts/pack-wheel.py bindings/python "$version" "cp311-abi3-linux_$machine" "$root/sdk" "$out" \
		LICENSE "$work/THIRD-PARTY"
	archive integrations/cinder --exclude=__pycache__ ogee_cinder | tar -x -C "$root/cinder"
	scripts/pack-wheel.py integrations/cinder "$version" py3-none-any "$root/cinder" "$out" LICENSE
}

# Debian 12, because a newer mkfs makes file systems that older kernels cannot mount.
pack_image() {
	local packages=ca-certificates,e2fsprogs,libssl3,mount,xfsprogs base=$root/base.tar
	local mirror=${DEBIAN_MIRROR:-} image=$root/oci:$repository:$version
	# A release always gets today's security updates.
	[ -z "$trial" ] || base=${OGEE_CACHE:-$HOME/.cache/ogee-vm}/image/$packages.tar
	if [ ! -e "$base" ]; then
		# shellcheck disable=SC2016
		mmdebstrap --quiet --variant=essential --include=$packages \
			--aptopt="Acquire::Retries 3;$(apt-config dump Acquire::Check-Valid-Until)" \
			--customize-hook='cd "$1" && find usr/share/doc -type f ! -name copyright -delete &&
				rm -rf etc/hostname etc/resolv.conf usr/share/info usr/share/locale usr/share/man' \
			bookworm - ${mirror:+"$mirror" "deb $mirror-security bookworm-security main"} \
			</dev/null >"$root/new.tar"
		mkdir -p "${base%/*}"
		mv "$root/new.tar" "$base"
	fi
	install -D -m 644 -t "$root/usr/share/doc/ogee" "$staged"/share/doc/ogee/{LICENSE,THIRD-PARTY.gz}
	cp -rl "$staged/bin" "$root/usr"
	install -m 755 integrations/csi/ogee-on-host "$root/usr/bin"
	archive "$root" usr >"$root/ogee.tar"

	umoci init --layout "$root/oci"
	umoci new --image "$image"
	umoci raw add-layer --image "$image" "$base"
	umoci raw add-layer --image "$image" "$root/ogee.tar"
	umoci config --image "$image" --config.entrypoint /usr/bin/ogee \
		--config.env PATH=/usr/sbin:/usr/bin:/sbin:/bin \
		--config.label "org.opencontainers.image.version=$version"
	umoci gc --layout "$root/oci"
	archive "$root/oci" --mode=a+rX blobs index.json oci-layout \
		>"$out/ogee-$version-image-$architecture.tar"
}

pack_chart() {
	cp -rL packaging/helm/ogee "$root"
	sed -i -E "s/^(version|appVersion):.*/\1: \"$version\"/" "$root/ogee/Chart.yaml"
	grep -q 'repository: localhost/ogee$' "$root/ogee/values.yaml" ||
		die "the chart's values.yaml no longer has the line 'repository: localhost/ogee'"
	sed -i "s|repository: localhost/ogee$|repository: $repository|" "$root/ogee/values.yaml"
	archive "$root" ogee | gzip -9n >"$out/ogee-$version.tgz"
}

# Which crates are linked depends on the architecture.
pack_sbom() { cp "$work/sbom.json" "$out/ogee-$version-$architecture.cdx.json"; }

for file in "$dist"/ogee[-_]*; do
	[[ ! -e $file || ${file##*/} = *[-_]"$version"[-_.]* ]] ||
		die "$file is not of version $version; move the old release away"
done
check_build
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
staged=$work/staged
out=$work/out
mkdir "$out"
stage
for part in "${parts[@]}"; do
	root=$work/$part
	mkdir "$root"
	"pack_$part"
done

# DIST changes only after every part has succeeded.
mkdir -p "$dist"
for file in "$out"/*; do
	mv "$file" "$dist"
	echo "$dist/${file##*/}"
done
cd "$dist"
# What scripts/sign-release.sh made describes the files that were just replaced.
rm -f SHA256SUMS.asc InRelease Packages Packages.gz signing-key.gpg
sha256sum ogee[-_]* >SHA256SUMS
