#!/usr/bin/env bash
# Signs the files of a release, and makes their folder a signed apt repository.
#
#   scripts/sign-release.sh DIST     DIST has what scripts/pack.sh made, for all architectures
#   scripts/sign-release.sh --check  only checks that the key can sign
#
# SIGNING_KEY is one OpenPGP secret key in ASCII armor, and SIGNING_PASSPHRASE is its passphrase,
# if it has one. The caller's own keyring is never used, and DIST changes only after every
# signature has been made and verified. The repository is flat (it has no subfolders), so that the
# attachments of a release can serve as one. See docs/internals/releases.md.
set -euo pipefail
umask 022
die() { echo "sign-release: $*" >&2; exit 1; }

[ $# = 1 ] || die "usage: scripts/sign-release.sh DIST|--check"
key=${SIGNING_KEY:-} passphrase=${SIGNING_PASSPHRASE:-}
# Child processes must not inherit the secrets.
unset SIGNING_KEY SIGNING_PASSPHRASE
advice="set SIGNING_KEY (in CI, the secret of that name) to the output of:"
advice+=" gpg --armor --export-secret-keys FINGERPRINT"
[ -n "$key" ] || die "a release must be signed, but there is no key; $advice"
for tool in gpg gpg-agent gpgv apt-ftparchive; do
	command -v $tool >/dev/null ||
		die "$tool is missing; run: apt-get install apt-utils gpg gpg-agent gpgv"
done

work=$(mktemp -d)
out=$work/out
export GNUPGHOME=$work/gnupg
trap 'gpgconf --kill gpg-agent || true; rm -rf "$work"' EXIT
mkdir -m 700 "$GNUPGHOME" "$out"

sign() { # OPTION... FILE
	printf '%s\n' "$passphrase" | gpg --batch --quiet --pinentry-mode loopback --passphrase-fd 0 \
		--digest-algo SHA512 --armor "$@" ||
		die "cannot sign with the key $fingerprint; check SIGNING_PASSPHRASE, and that the key" \
			"can sign and has not expired"
}

# Uses the exported public key, because that is all that users have.
verify() { # SIGNATURE [FILE]
	gpgv --quiet --keyring "$out/signing-key.gpg" "$@" 2>"$work/log" ||
		die "the new signature ${1##*/} is not valid: $(cat "$work/log")"
}

printf '%s\n' "$key" | gpg --batch --quiet --import || die "gpg cannot import the key; $advice"
fingerprint=$(gpg --batch --quiet --with-colons --list-secret-keys |
	awk -F : 'previous == "sec" { print $10 } { previous = $1 }')
[[ $fingerprint =~ ^[0-9A-F]+$ ]] || die "expected exactly one secret key; $advice"
# Binary, because gpgv cannot read an armored keyring.
gpg --batch --export "$fingerprint" >"$out/signing-key.gpg"

if [ "$1" = --check ]; then
	sign --output "$work/trial.asc" --detach-sign "$out/signing-key.gpg"
	verify "$work/trial.asc" "$out/signing-key.gpg"
	echo "sign-release: the key $fingerprint can sign"
	exit
fi

dist=$(realpath -m "$1")
compgen -G "$dist/ogee_*.deb" >/dev/null || die "$dist has no Debian package; run: make release"
(cd "$dist" && sha256sum ogee[-_]*) >"$out/SHA256SUMS"

# apt-ftparchive also searches subfolders, so it gets a folder with only the release's packages.
mkdir "$work/packages"
cp "$dist"/ogee[-_]*.deb "$work/packages"
(cd "$work/packages" && apt-ftparchive packages .) >"$out/Packages"
# apt-ftparchive leaves out a package that it cannot read, but still exits with 0.
for package in "$work"/packages/*; do
	grep -qFx "Filename: ./${package##*/}" "$out/Packages" ||
		die "$dist/${package##*/} is not a valid Debian package; download or build it again"
done
gzip -9nk "$out/Packages"
# Outside $out at first, because apt-ftparchive would list the incomplete file in itself.
apt-ftparchive -o APT::FTPArchive::Release::Origin=Ogee -o APT::FTPArchive::Release::Label=Ogee \
	release "$out" >"$work/Release"

sign --output "$out/SHA256SUMS.asc" --detach-sign "$out/SHA256SUMS"
sign --output "$out/InRelease" --clearsign "$work/Release"
verify "$out/SHA256SUMS.asc" "$out/SHA256SUMS"
verify "$out/InRelease"

mv "$out"/* "$dist"
echo "sign-release: signed $dist with the key $fingerprint"
