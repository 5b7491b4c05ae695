#!/bin/bash
# schemathesis.sh OGEE [OPTIONS]: checks the REST API of a new dev cluster against its OpenAPI file.
set -euo pipefail
ogee=$(realpath "$1")
shift
venv=$HOME/.cache/ogee-schemathesis
if [ ! -x "$venv/bin/schemathesis" ]; then
	python3 -m venv "$venv"
	"$venv/bin/pip" install --quiet --disable-pip-version-check 'schemathesis==4.32.5'
fi
work=$(mktemp -d)
cd "$work"
unset OGEE_MDS OGEE_DIR
trap 'kill $(jobs -p) || true; "$ogee" dev down; rm -rf "$work"' EXIT
"$ogee" dev up
for line in "volume create v --size 1M" "snapshot create v@s" "volume clone v@s k" "snapshot rollback v@s" \
	"repo add main file://$work/backups --no-encryption" "backup create v --repo main --background" \
	"policy create p --volume v --at 02:00 --repo main --keep last=1"; do
	"$ogee" $line
done
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
mkfifo said
"$ogee" daemon console --listen "127.0.0.1:$port" >said 2>console.log &
read -r line <said
# The schema gives types, and the MDS has further rules for names and sizes. So it may refuse what
# the schema allows. A deleted volume's snapshots stay, which looks like a use after free.
# A pool with too few disks is refused with 507, which is no fault of the server.
# Three routes are left out, because they would connect to whatever address is generated.
check() {
	cat >>schemathesis.toml <<-END
		[[operations]]
		include-name = ["POST /v1/pools", "PATCH /v1/pools/{pool}"]
		checks.not_a_server_error.expected-statuses = ["2xx", "4xx", 507]
	END
	"$venv/bin/schemathesis" run "http://127.0.0.1:$port/openapi.json" --checks all \
		--exclude-checks positive_data_acceptance,use_after_free --max-examples 25 \
		--exclude-name-regex '^POST /v1/(imports|notifications|repositories)$' \
		--header "Authorization: Bearer ${line##*=}" "$@"
}
# First on a volume that exists, so that it sees the answers of successes too.
printf '[parameters]\n"path.volume" = "id:1"\n"path.snapshot" = "s"\n' >schemathesis.toml
check --exclude-method DELETE --phases fuzzing "$@"
rm schemathesis.toml
check "$@"
