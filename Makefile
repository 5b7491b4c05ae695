# Two commands do everything on a fresh machine: `make demo` and `make test`.
# Plain cargo works too. make adds the system packages and a ready RocksDB. Build products live
# outside the checkout, so clones share the compiled dependencies.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/ogee-target
# Tests call mkfs and sfdisk, which are not on an ordinary user's PATH.
export PATH := $(PATH):/usr/sbin:/sbin
# Tests of disk access need a real file system, and Debian 13 keeps /tmp in memory.
export TMPDIR ?= /var/tmp

# The demo and the tests download RocksDB if micromamba, mamba or conda is there. ROCKSDB=source
# compiles it all the same, as the release build always does.
ROCKSDB ?= conda
CARGO := scripts/with-rocksdb.sh $(ROCKSDB) cargo
PHASE := scripts/phases.py run

# With another choice of packages, cargo unifies features anew and recompiles dependencies.
ALL := --locked --workspace
# The build for system tests and the demo (docs/adr/0009-build-profiles.md).
DEV := $(ALL) --profile dev
DEV_DIR := $(CARGO_TARGET_DIR)/debug
RELEASE_DIR := $(CARGO_TARGET_DIR)/release
DIST ?= $(CARGO_TARGET_DIR)/dist
UNIT_TESTS := it corpus groups meta_flips tidy
SYSTEM_TESTS := libvirt_xml ogee process host operations torture power_cuts sim vm
UNIT := $(ALL) --lib --bins $(addprefix --test ,$(UNIT_TESTS))

# Network namespaces and mounts need root.
SUDO := $(if $(filter-out 0,$(shell id -u)),$(CURDIR)/scripts/as-root.sh)
HOST_TRIPLE := $(shell rustc -vV 2>/dev/null | sed -n 's/^host: //p' | tr a-z- A-Z_)
# nextest runs tests in the background, where sudo cannot ask for a password. So it asks before.
AS_ROOT := $(if $(SUDO),sudo true && CARGO_TARGET_$(HOST_TRIPLE)_RUNNER="$(SUDO)")

# No target is a file, and each uses all cores by itself.
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' Makefile)
.NOTPARALLEL:

help: ## list the targets
	@grep -E '^[a-z0-9-]+:.*##' Makefile | sed -E 's/:.*## /\t/' | expand -t 17
	@echo; echo 'CARGO_TARGET_DIR is $(CARGO_TARGET_DIR), and PREFIX is $(PREFIX).'

deps: nextest ## install everything that `make test` needs
	@$(PHASE) "install packages" \
		sh -ec '.ci/install-deps.sh test; scripts/moto.sh; scripts/minio.sh; scripts/playwright.sh'

nextest:
	@.ci/install-deps.sh build
	@cargo nextest --version >/dev/null 2>&1 || cargo install --locked cargo-nextest@0.9.143

# Every target that compiles depends on this one.
compilers:
	@.ci/install-deps.sh build
	@scripts/claim-target.sh

# With g++-11, which `make release` installs, the result also runs on older systems.
build: compilers ## build the optimised `ogee` and its libraries in $(CARGO_TARGET_DIR)/release
	scripts/with-rocksdb.sh $$(command -v g++-11 >/dev/null && echo portable || echo source) \
		cargo build --locked --release -p ogee-cli -p ogee-c -p ogee-python

# `ogee` with test hooks, and the programs that test it. Naming an example selects the features of
# the dev-dependencies, so this and the demo share their work with the tests.
programs: compilers ## build `ogee` as the demo and the tests use it: $(CARGO_TARGET_DIR)/debug/ogee
	$(CARGO) build $(DEV) --bins --example demo

PREFIX ?= /usr/local
install: build ## put it into $(PREFIX)/bin
	install -D -m 755 "$(RELEASE_DIR)/ogee" "$(DESTDIR)$(PREFIX)/bin/ogee"

LIBOGEE := $(RELEASE_DIR)/libogee.so
libogee: ## build the C library
	cargo build --locked --release -p ogee-c

install-libogee: libogee ## put it, ogee.h and ogee.pc below $(PREFIX)
	bindings/c/install.sh "$(LIBOGEE)" "$(PREFIX)"

# DISTRO says which group QEMU runs in: docs/guide/libvirt.md.
DISTRO ?= debian
SYSTEM := $(DESTDIR)/usr/lib
OF_PREFIX := sed 's\#/usr/local/bin/\#$(PREFIX)/bin/\#'
install-units: ## put the systemd units, their user, the folder of sockets and the hook of libvirt in place (DISTRO=debian or fedora)
	@test -f packaging/systemd/ogee-host.service.d/$(DISTRO).conf || { echo "install-units: DISTRO is debian or fedora" >&2; exit 2; }
	install -d "$(SYSTEM)/systemd/system" "$(DESTDIR)/etc/libvirt/hooks/qemu.d"
	for unit in packaging/systemd/*.service packaging/systemd/*.timer; do \
		$(OF_PREFIX) "$$unit" >"$(SYSTEM)/systemd/system/$${unit##*/}" || exit; done
	for dir in packaging/systemd/*.d; do \
		install -D -m 644 "$$dir/$(DISTRO).conf" "$(SYSTEM)/systemd/system/$${dir##*/}/$(DISTRO).conf" || exit; done
	install -D -m 644 packaging/sysusers.d/ogee.conf "$(SYSTEM)/sysusers.d/ogee.conf"
	install -m 644 packaging/sysusers.d/$(DISTRO).conf "$(SYSTEM)/sysusers.d/ogee-qemu.conf"
	install -D -m 644 packaging/tmpfiles.d/ogee.conf "$(SYSTEM)/tmpfiles.d/ogee.conf"
	$(OF_PREFIX) integrations/libvirt/hook >"$(DESTDIR)/etc/libvirt/hooks/qemu.d/ogee"
	chmod 755 "$(DESTDIR)/etc/libvirt/hooks/qemu.d/ogee"

packers:
	@.ci/install-deps.sh release

release: packers build pack ## make all files of a release in $(CARGO_TARGET_DIR)/dist (Debian 12)

# BUILT=folder packs another build. PARTS='deb wheels' makes only those.
pack: packers ## the same from the last build; nothing is compiled
	scripts/pack.sh "$(or $(BUILT),$(RELEASE_DIR))" "$(DIST)" $(PARTS)

# These two test the files that are in DIST, and build nothing.
test-release: ## install or run each file of `make release` (root, micromamba)
	@.ci/install-deps.sh rig
	$(SUDO) testing/release/run.py "$(DIST)" $(CASES)

RELEASES ?= 12 13
test-deb: ## follow the guide with its package on Debian 12 and 13, in containers and a guest (root)
	for release in $(RELEASES); do for try in deb guest; do \
		$(SUDO) scripts/try-$$try.sh "$(DIST)"/ogee_*.deb $$release || exit; \
	done; done

demo: compilers ## boot a VM from a lazy clone, snapshot, damage, roll back, kill a chunkserver
	@.ci/install-deps.sh demo
	$(CARGO) build $(DEV) --bin ogee --example demo
	@"$(DEV_DIR)/examples/demo"

book: ## build the guide with mdBook: $(CARGO_TARGET_DIR)/book/index.html
	@scripts/book.py "$(CARGO_TARGET_DIR)"

check: nextest clippy ## the quick answer: clippy, and the tests that need neither root nor other tools
	$(CARGO) nextest run $(UNIT)

reset-phases: compilers
	@scripts/phases.py reset

test: reset-phases deps test-bench test-unit test-doc test-system ## all tests of CI, and where their time went
	@scripts/phases.py report target/nextest/default/junit.xml target/nextest/system/junit.xml

test-fresh: ## `make demo test` as an ordinary user of a new Debian 13 (root; over an hour)
	scripts/try-fresh.sh

clippy: compilers
	cargo fmt --all --check
	python3 bindings/drift.py
	@$(PHASE) clippy $(CARGO) clippy $(ALL) --all-targets -- -D warnings

# With --examples the dependencies get the same features as for clippy, and are not checked again.
lint: clippy ## rustfmt, clippy and rustdoc, without warnings
	@RUSTDOCFLAGS="-D warnings" $(PHASE) rustdoc $(CARGO) doc $(ALL) --no-deps --lib --examples

deny: ## check the dependencies' licences, sources and advisories (needs the network)
	@cargo deny --version >/dev/null 2>&1 || cargo install --locked cargo-deny
	cargo deny $(ALL) check

# Empty unless scripts/minio.sh could not install the server.
SKIP_MINIO = $$([ -e "$${OGEE_MINIO:-$$HOME/.cache/ogee-minio}/complete" ] || echo -- --skip minio)

# ONLY selects tests by name or by a filter of nextest: ONLY=rot:: or ONLY="-E 'binary(vm)'".
test-unit: deps compilers ## unit and component tests, also those that need other tools
	@$(PHASE) "compile unit tests" $(CARGO) test $(UNIT) --no-run
	@OGEE_ALL_HISTORIES=1 $(PHASE) "run unit tests" \
		$(CARGO) nextest run $(UNIT) --run-ignored all $(ONLY) $(SKIP_MINIO)

test-bench: ## the rule and the tables of `make bench`, with made-up figures
	python3 -B testing/bench/checks.py

test-doc: compilers ## doctests
	@$(PHASE) doctests $(CARGO) test $(ALL) --doc

# With these, CI would come too close to its limit on two slow cores. ONLY still selects them.
LONG_TESTS := test(=migrate::a_verifying_guest_moves_there_and_back) \
	| test(/^(migrate_nbd|mapped_device)::/) \
	| test(=nvme::linux_loses_neither_data_nor_a_disk_over_nvme) \
	| test(=a_site_comes_back_from_minio_after_ransomware) \
	| test(=a_first_year_of_maintenance_loses_no_write) \
	| test(=operator::injected_bugs_are_found) \
	| test(=finds_bug::skip_lease_wait)

test-system: deps compilers ## the simulation, real processes, mounts, guests and scenarios (root)
	@$(PHASE) "compile system tests" \
		$(CARGO) build $(DEV) --lib --bins --examples $(addprefix --test ,$(SYSTEM_TESTS))
	@$(AS_ROOT) $(PHASE) "run system tests" \
		$(CARGO) nextest run $(ALL) --cargo-profile dev $(addprefix --test ,$(SYSTEM_TESTS)) \
		--profile system --run-ignored all --test-threads $$((3 * $$(nproc))) \
		$(or $(ONLY),-E 'not ($(LONG_TESTS))') $(SKIP_MINIO)

test-long: ## the system tests that are too long for CI (root)
	@$(MAKE) --no-print-directory test-system ONLY="-E '$(LONG_TESTS)'"

# make power-cuts CUTS=20 SEED=7 ONLY=xfs
CUTS ?= 150
power-cuts: deps programs ## 300 power cuts under load, on ext4 and XFS (root)
	$(AS_ROOT) OGEE_POWER_CUTS=$(CUTS) $(if $(SEED),OGEE_SEED=$(SEED)) \
		$(CARGO) test $(DEV) --test power_cuts -- --ignored --test-threads 1 $(ONLY)

# In a folder of a real disk: the OSDs use direct IO.
test-radosgw: deps compilers ## the tests of S3 against Ceph's radosgw
	@testing/bench/install-deps.sh --radosgw
	$(CARGO) test $(ALL) --lib --test it --no-run
	scripts/radosgw.sh run "$(CARGO_TARGET_DIR)/radosgw" \
		$(CARGO) test $(ALL) --lib --test it -- --include-ignored s3:: minio --test-threads 1

test-s3-servers: deps compilers ## the same against MinIO, SeaweedFS, Garage and rclone
	scripts/s3-servers.sh test "$(HOME)/.cache/ogee-s3-servers" \
		$(CARGO) test $(ALL) --test it -- --include-ignored

# OGEE_BINARY=path drills that binary, and nothing is compiled.
CLONES ?= 2000
DRILL_DAYS ?= 30
test-lost-site: deps $(if $(OGEE_BINARY),,programs) ## a fleet comes back after ransomware (root; hours)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" \
		python3 -B testing/operations/lost_site.py $(CLONES) $(DRILL_DAYS)

test-two-hosts: deps programs ## twenty alternating deaths of two hosts, with pauses; then under a guest (root)
	$(SUDO) env OGEE_BIN="$(DEV_DIR)/ogee" /usr/bin/python3 -B testing/operations/two_hosts.py 20
	$(CARGO) test $(DEV) --test vm -- --ignored two_hosts::

test-pool-moves: deps programs ## twenty pool moves under a verifying guest, with its longest pause
	$(CARGO) test $(DEV) --test vm -- --ignored --nocapture --test-threads 1 pool_moves::drill

test-renewal: deps programs ## twenty renewals of one-minute certificates under a guest; seven minutes
	OGEE_RENEWALS=20 $(CARGO) test $(DEV) --test vm -- --ignored renewal::

test-migration: deps programs ## 50 live migrations over NBD, with cancels and killed daemons
	OGEE_MIGRATIONS=50 $(CARGO) test $(DEV) --test vm -- --ignored migrate_nbd::

# OGEE_BINARY=path tests that binary, and nothing is compiled. OGEE_IMAGE=path tests a release's image.
test-csi: $(if $(OGEE_BINARY),,deps compilers) ## the CSI plugin under Kubernetes and Nomad (root)
	@.ci/install-deps.sh image
	$(if $(OGEE_BINARY),,$(CARGO) build $(DEV) --lib --bins --example demo)
	vm-tests/csi/platforms.sh "$(HOME)/.cache/ogee-csi" "$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)"

# OGEE_BINARY=path tests that binary and the lib_ogee.so beside it, and nothing is compiled.
# make test-cinder CASES='attach tempest' ONLY=test_volumes_clone
test-cinder: $(if $(OGEE_BINARY),,compilers) ## the Cinder driver under Tempest, and with os-brick in guests (root)
	@.ci/install-deps.sh rig
	$(if $(OGEE_BINARY),,$(CARGO) build $(DEV) --lib --bins --example demo)
	$(SUDO) env ONLY='$(ONLY)' testing/openstack/run.py "$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" $(CASES)

# OGEE_BINARY=path tests that binary, and nothing is compiled. RIG_ARGS=--help lists the cases.
# make test-libvirt RIG_ARGS='renamed walk --protocol nbd --seed 7 --steps 50 --keep'
test-libvirt: $(if $(OGEE_BINARY),,programs) ## two libvirt hosts: the usual mistakes, 200 random steps (root)
	@.ci/install-deps.sh rig
	$(SUDO) testing/libvirt/rig.py --ogee "$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" $(RIG_ARGS)

test-quick-start: ## type the guide's quick start on three hosts, with PACKAGE=file.deb (root)
	@test -f "$(PACKAGE)" || { echo "test-quick-start: add PACKAGE=/path/to/ogee.deb" >&2; exit 2; }
	@.ci/install-deps.sh rig
	$(SUDO) testing/libvirt/quick_start.py "$(abspath $(PACKAGE))"

# OGEE_BINARY as above. make test-nvme RIG_ARGS='ext4_drill --kernel trixie --faults 9 --seed 7'
test-nvme: $(if $(OGEE_BINARY),,programs) ## NVMe/TCP against three kernels, each with 50 faults under ext4 (root)
	@.ci/install-deps.sh nvme
	$(SUDO) rm -rf "$(CARGO_TARGET_DIR)/nvme-logs"
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" \
		OGEE_LOGS="$(CARGO_TARGET_DIR)/nvme-logs" python3 -B vm-tests/nvme/run.py $(RIG_ARGS)

# OGEE_BINARY as above. FLEET='200 50' makes 200 exports, of which 50 have a host.
test-nvme-fleet: $(if $(OGEE_BINARY),,build) ## NVMe/TCP gateways with bad hosts, a thin link and 1,000 exports (root)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" \
		python3 -B testing/operations/nvme_rough.py
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" \
		python3 -B testing/operations/nvme_fleet.py $(FLEET)

test-microvm: $(if $(OGEE_BINARY),,programs) ## boot HYPERVISOR=path, Firecracker or Cloud Hypervisor, from a clone (root)
	@test -x "$(HYPERVISOR)" || { echo "test-microvm: add HYPERVISOR=/path/to/firecracker" >&2; exit 2; }
	@.ci/install-deps.sh rig
	$(SUDO) testing/libvirt/microvm.py --ogee "$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" "$(HYPERVISOR)"

pictures: $(if $(OGEE_BINARY),,deps programs) ## renew the guide's pictures of the console (root)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" \
		OGEE_PLAYWRIGHT="$(or $(OGEE_PLAYWRIGHT),$(HOME)/.cache/ogee-playwright)" \
		python3 -B testing/operations/pictures.py

test-rest: programs ## generated requests against the REST API and its OpenAPI file
	scripts/schemathesis.sh "$(DEV_DIR)/ogee"

test-second-site: $(if $(OGEE_BINARY),,deps programs) ## PostgreSQL fails over and back (root; install postgresql)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" \
		python3 -B testing/operations/second_site.py $(ROUNDS)

test-postgres: deps programs ## PostgreSQL on a mounted volume through kills (root; install postgresql)
	$(AS_ROOT) $(CARGO) test $(DEV) --test postgres -- --include-ignored --nocapture

# Updates docs/guide/compatibility.md. ROWS='qemu-sid nbd' selects rows. OGEE_BINARY=path tests that
# binary, and nothing is compiled.
compat: $(if $(OGEE_BINARY),,deps programs) ## QEMU, libvirt and NBD of three Debian releases (root)
	$(SUDO) testing/compat/compat.py --ogee "$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" $(ROWS)

# make torture TORTURE_ARGS='--seconds 90 --runs 20 --seed 7'
TORTURE_ARGS ?= --minutes 20
torture: deps programs ## real processes under random faults, then the other long searches (root)
	$(SUDO) "$(DEV_DIR)/torture" $(TORTURE_ARGS)
	"$(DEV_DIR)/operator" $(or $(SEED),1) $(STEPS)
	$(MAKE) sim SEEDS=500
	OGEE_SEED=$$(date +%s) $(CARGO) test $(DEV) --test process -- --include-ignored upgrade::
	OGEE_FUZZ_ROUNDS=20 $(CARGO) test $(DEV) --test corpus

# PACKAGE=file tests that package, and nothing is compiled. SOAK_ARGS='--minutes 10 --hold'
soak: $(if $(PACKAGE),,release) ## the package as a small fleet, under users and faults for two hours (root)
	@.ci/install-deps.sh soak
	$(SUDO) testing/soak/soak.py $(or $(PACKAGE),"$(DIST)"/ogee_*.deb) $(SOAK_ARGS)

# make operator SEED=7 STEPS=2000; the same seed types the same commands.
STEPS ?= 2000
operator: programs ## random volume commands under kills, compared with a model
	"$(DEV_DIR)/operator" $(or $(SEED),1) $(STEPS)

# make mds-load MDS_LOAD_ARGS='--chunkservers 120 --volumes 12000'. OGEE_BIN names another build.
mds-load: programs ## a real MDS under 1,000 simulated chunkservers and 100,000 volumes
	"$(DEV_DIR)/mds-load" $(MDS_LOAD_ARGS)

clone-cycles: compilers ## 500,000 clones come and go; memory, disk and rebuilds must not grow
	OGEE_CLONE_CYCLES=$(or $(CYCLES),500000) $(CARGO) test $(ALL) --lib --test it -- \
		--nocapture clone_cycles

# make sim SEEDS=2000 FROM=1 JOBS=2. SEED=7 replays one seed; RUST_LOG=debug shows its log.
# docs/internals/testing.md explains BUG=skip-fence and PROFILE=disasters.
SEEDS ?= 1000000
FROM ?= 1
JOBS ?= 2
SEED_RANGE := --from $(FROM) --seeds $(SEEDS) --jobs $(JOBS) \
	$(if $(BUG),--bug $(BUG)) $(if $(PROFILE),--profile $(PROFILE))
sim: compilers ## simulate seed after seed, without end unless SEEDS= is given
	$(CARGO) test $(DEV) --test sim -- $(if $(SEED),one $(SEED) $(BUG) $(PROFILE),$(SEED_RANGE))

fuzz: compilers ## libFuzzer on each decoder for a minute (CI replays what it found)
	scripts/with-rocksdb.sh source scripts/fuzz.sh

# OGEE_BINARY=path BENCH_BUILD='commit, profile' measures that binary, and nothing is compiled.
# BENCH_ARGS='--only write-4k --seconds 5' makes a trial, which changes no page.
BENCH_BUILD ?= $(if $(OGEE_BINARY),,$(shell git describe --always --dirty), make build)
bench: $(if $(OGEE_BINARY),,build) ## Ogee beside Ceph; writes BENCHMARKS.md (root, idle machine)
	@testing/bench/install-deps.sh
	$(SUDO) python3 -B testing/bench/bench.py --build "$(BENCH_BUILD)" \
		--ogee "$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" $(BENCH_ARGS)
	python3 -B testing/bench/render.py

# OGEE_BINARY=path measures that binary. GIB=1000 is the volume's size.
bench-large-disk: deps programs ## small IO and a deletion on a full disk of 8 TB (root, 8 GiB free)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" FILL_DISK="$(DEV_DIR)/fill-disk" \
		python3 -B testing/operations/large_disk.py $(GIB)

# OLD=path is the build to compare with. OGEE_BINARY=path is the new one, and nothing is compiled.
# make bench-network OLD=/tmp/ogee BENCH_ARGS='--only three --rounds 1 --seconds 3'
bench-network: $(if $(OGEE_BINARY),,build) ## two builds on thin links and beside neighbours (root, idle machine)
	@testing/bench/install-deps.sh --network
	@scripts/moto.sh
	@$(SUDO) env OGEE_MOTO="$(or $(OGEE_MOTO),$(HOME)/.cache/ogee-moto)" python3 -B \
		testing/bench/network.py $(OLD) "$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" $(BENCH_ARGS)

# OGEE_BINARY=path measures that binary, and nothing is compiled. MIB=4096 is the volume's size.
bench-healing: $(if $(OGEE_BINARY),,deps programs) ## the bytes that a catch-up and a rebuild send (root)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" \
		python3 -B testing/operations/healing_cost.py $(MIB)

bench-mirror: $(if $(OGEE_BINARY),,build) ## a round of mirroring, beside rbd-mirror (root)
	@testing/bench/install-deps.sh
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" \
		python3 -B testing/bench/mirroring.py $(BENCH_ARGS)

bench-encryption: $(if $(OGEE_BINARY),,build) ## 4 KiB IO with and without encryption (idle machine)
	OGEE_BIN="$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" \
		python3 -B testing/operations/encryption_cost.py $(BENCH_ARGS)

bench-nvme: $(if $(OGEE_BINARY),,build) ## CPU per IO of an NVMe/TCP gateway, beside NBD (idle machine)
	OGEE_BIN="$(or $(OGEE_BINARY),$(RELEASE_DIR)/ogee)" \
		python3 -B testing/operations/nvme_cost.py $(BENCH_ARGS)

bench-backups: deps ## requests and bytes of a backup and a listing, with 10 and 10,000 backups present
	OGEE_BACKUPS=10000 $(CARGO) test $(ALL) --test it costs:: -- --nocapture

# OGEE_BINARY as above. FS=xfs or FS=btrfs replaces ext4.
bench-aged: $(if $(OGEE_BINARY),,deps programs) ## device requests and df of an old, nearly full disk (root)
	$(SUDO) env OGEE_BIN="$(or $(OGEE_BINARY),$(DEV_DIR)/ogee)" \
		python3 -B testing/operations/aged_pool.py $(FS)
