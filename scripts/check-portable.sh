#!/usr/bin/env bash
# Fails unless programs and libraries need only what RHEL 9 has: scripts/check-portable.sh FILE...
# Ubuntu 22.04 and Debian 12 have more. packaging/debian/control.in states the same limits.
set -euo pipefail
export LC_ALL=C
[ $# -gt 0 ] || { echo "usage: scripts/check-portable.sh FILE..." >&2; exit 2; }
declare -A newest=([GLIBC]=2.34 [GCC]=7.0.0 [OPENSSL]=3.0.0)
libraries='^(ld-linux-.*|lib[cm]\.so\.6|libgcc_s\.so\.1|lib(crypto|ssl)\.so\.3)$'

status=0
refuse() { echo "check-portable: $file $*" >&2; status=1; }
for file; do
	headers=$(objdump --private-headers "$file")
	while read -r kind value _ version; do
		case $kind:$value in
		NEEDED:*) [[ $value =~ $libraries ]] || refuse "needs $value" ;;
		RPATH:* | RUNPATH:*) refuse "looks for libraries in $value" ;;
		# A version of symbols, such as GLIBC_2.34.
		0x*:0x*)
			printf '%s\n' "${version#*_}" "${newest[${version%%_*}]:-0}" | sort -VC ||
				refuse "needs $version for" "$(objdump --dynamic-syms "$file" |
					awk -v version="($version)" 'index($0, version) && !n++ { print $NF }')"
			;;
		esac
	done <<<"$headers"
done
[ $status = 0 ] || echo "check-portable: build on Debian 12, with make release" >&2
exit $status
