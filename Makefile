# Two commands do everything on a fresh machine: `make demo` and `make test`.
# Build products live outside the checkout, so that a fresh clone compiles only what changed; RocksDB is compiled once and
# linked (scripts/rocksdb.sh says why).
export CARGO_TARGET_DIR ?= $(HOME)/.cache/ogee-target
ROCKSDB_VERSION := $(shell sed -n '/^name = "librocksdb-sys"/{n;s/version = "\(.*\)"/\1/p}' Cargo.lock)
export ROCKSDB_LIB_DIR ?= $(HOME)/.cache/ogee-rocksdb/$(ROCKSDB_VERSION)
export ROCKSDB_STATIC = 1
# Always the whole workspace: with another choice of packages cargo unifies features anew and compiles everything again. So tests are chosen by
# the names of their files and trees: all integration tests but those that start processes (cli, vm-tests). Each binary of tests costs half a minute
# of linking, so each crate has one (`it`), with a module for each subject.
CARGO_FLAGS := --release --locked --workspace
UNIT_FOLDERS := $(filter-out cli/tests/ vm-tests/tests/,$(wildcard */tests/ server/*/tests/))
UNIT_FILES := $(foreach dir,$(UNIT_FOLDERS),$(notdir $(basename $(wildcard $(dir)*.rs))))
UNIT_TREES := $(foreach dir,$(UNIT_FOLDERS),$(notdir $(patsubst %/main.rs,%,$(wildcard $(dir)*/main.rs))))
UNIT_TESTS := $(addprefix --test ,$(sort $(UNIT_FILES) $(UNIT_TREES)))

.PHONY: help deps rocksdb moto build dist install install-units deb test-deb demo test lint test-unit test-sim test-process test-vm test-radosgw test-s3-servers test-postgres test-operations test-host test-commands lane-1 lane-2 lane-3 browser old-build compat power-cuts torture operator sim stalls fuzz bench bench-quick bench-baseline bench-nbd bench-scale bench-lists bench-recovery bench-boots bench-backups bench-balance

help: ## what there is
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

deps: ## install what building and testing need (Debian packages)
	@.ci/install-deps.sh

rocksdb: deps ## compile RocksDB once, for all builds
	@scripts/rocksdb.sh "$(ROCKSDB_LIB_DIR)"

moto: deps ## install the S3 server that tests of backups talk to
	@scripts/moto.sh

build: rocksdb ## build everything, the command `ogee` among it
	cargo build $(CARGO_FLAGS) --bins --tests --timings

dist: rocksdb ## build the command `ogee` as it is meant to be run: optimised whole and by a profile; 35 minutes, later ones 10
	scripts/dist.sh

PREFIX ?= /usr/local
install: dist ## put it into $(PREFIX)/bin
	install -D -m 755 "$(CARGO_TARGET_DIR)/dist/ogee" "$(DESTDIR)$(PREFIX)/bin/ogee"

# DISTRO says which group QEMU runs in: docs/guide/libvirt.md.
DISTRO ?= debian
SYSTEM := $(DESTDIR)/usr/lib
OF_PREFIX := sed 's\#/usr/local/bin/\#$(PREFIX)/bin/\#'
install-units: ## put the systemd units, their user, the folder of sockets and the hook of libvirt in place (DISTRO=debian or fedora)
	@test -f packaging/systemd/ogee-vhost-blk.service.d/$(DISTRO).conf || { echo "install-units: DISTRO is debian or fedora" >&2; exit 2; }
	install -d "$(SYSTEM)/systemd/system" "$(DESTDIR)/etc/libvirt/hooks/qemu.d"
	for unit in packaging/systemd/*.service; do $(OF_PREFIX) "$$unit" >"$(SYSTEM)/systemd/system/$${unit##*/}" || exit; done
	for dir in packaging/systemd/*.d; do \
		install -D -m 644 "$$dir/$(DISTRO).conf" "$(SYSTEM)/systemd/system/$${dir##*/}/$(DISTRO).conf" || exit; done
	install -D -m 644 packaging/sysusers.d/ogee.conf "$(SYSTEM)/sysusers.d/ogee.conf"
	install -m 644 packaging/sysusers.d/$(DISTRO).conf "$(SYSTEM)/sysusers.d/ogee-qemu.conf"
	install -D -m 644 packaging/tmpfiles.d/ogee.conf "$(SYSTEM)/tmpfiles.d/ogee.conf"
	$(OF_PREFIX) packaging/libvirt/ogee >"$(DESTDIR)/etc/libvirt/hooks/qemu.d/ogee"
	chmod 755 "$(DESTDIR)/etc/libvirt/hooks/qemu.d/ogee"

# OGEE_BINARY=path packages that binary, and nothing is compiled.
deb: $(if $(OGEE_BINARY),,dist) ## make the Debian package: $(CARGO_TARGET_DIR)/deb/ogee_*.deb
	scripts/deb.sh "$(or $(OGEE_BINARY),$(CARGO_TARGET_DIR)/dist/ogee)" "$(CARGO_TARGET_DIR)/deb"

test-deb: deb ## install the package in a fresh Debian: on three hosts in containers, and in a guest (root)
	scripts/try-deb.sh "$(CARGO_TARGET_DIR)"/deb/ogee_*.deb
	scripts/try-guest.sh "$(CARGO_TARGET_DIR)"/deb/ogee_*.deb

demo: rocksdb ## boot a VM from a lazy clone on an embedded cluster, snapshot, damage, roll back, kill a chunkserver
	cargo build $(CARGO_FLAGS) --bin ogee --bin demo
	@scripts/demo.sh

lint: rocksdb ## rustfmt, and clippy with the workspace lints
	cargo fmt --all --check
	cargo clippy $(CARGO_FLAGS) --all-targets -- -D warnings

# Three lanes keep both cores busy. The short ones end before the guests boot, which time out on a
# busy machine.
test: lint build moto browser old-build ## everything the gate runs
	cargo test $(CARGO_FLAGS) --example bench
	$(MAKE) -k -j 3 --output-sync=recurse lane-1 lane-2 lane-3

lane-1: SUITES = test-unit test-process test-vm
lane-2: SUITES = test-sim test-commands
lane-3: SUITES = test-operations test-host
lane-1 lane-2 lane-3:
	$(MAKE) -k -j 1 -o build -o moto -o browser -o old-build $(SUITES)

browser: deps ## install what the test of the console needs
	@.ci/install-deps.sh --tests && scripts/playwright.sh

# The build that benchmarks compare with, and that tests of upgrades begin with.
# Without it, those tests say that they were left out.
BASELINE ?= $(wildcard ../shared/baseline/ogee-2026-12-23.zst)
ifneq ($(BASELINE),)
export OGEE_OLD_BIN ?= $(CARGO_TARGET_DIR)/$(notdir $(basename $(BASELINE)))
endif
old-build: deps
	$(if $(BASELINE),@[ -x "$(OGEE_OLD_BIN)" ] || zstd -dc $(BASELINE) | install -D /dev/stdin "$(OGEE_OLD_BIN)")

# Most of these wait: for timers, disks and each other.
test-unit: build moto ## unit, property, golden and component tests
	cargo test --no-fail-fast $(CARGO_FLAGS) --lib --bins $(UNIT_TESTS) -- --test-threads 4

# Network namespaces and mounts need root.
HOST_TRIPLE := $(shell rustc -vV 2>/dev/null | sed -n 's/^host: //p' | tr a-z- A-Z_)
AS_ROOT := $(if $(filter-out 0,$(shell id -u)),CARGO_TARGET_$(HOST_TRIPLE)_RUNNER="sudo -E")
# Tests of real processes wait most of the time, for a third of a core each. Guests are emulated and need a core.
test-process: build moto old-build ## real processes killed with kill -9 and stopped (OGEE_CRASH_ROUNDS=15)
	cargo test --no-fail-fast $(CARGO_FLAGS) --test process -- --test-threads 4

test-commands: build moto ## every command of `ogee` on real clusters
	cargo test --no-fail-fast $(CARGO_FLAGS) --test ogee -- --test-threads 3

test-host: build ## mounts, small disks, a short torture and a few power cuts (root)
	$(AS_ROOT) cargo test --no-fail-fast $(CARGO_FLAGS) --test host --test torture -- --nocapture --test-threads 2
	$(AS_ROOT) cargo test $(CARGO_FLAGS) --test power_cuts

# make power-cuts POWER_CUTS_ARGS='--cuts 20 --on xfs --seed 7'
POWER_CUTS_ARGS ?= --cuts 150
power-cuts: build ## all daemons on ext4 and XFS, on disks that lose unflushed writes, cut 300 times under load (root)
	$(AS_ROOT) cargo test $(CARGO_FLAGS) --test power_cuts -- $(POWER_CUTS_ARGS)

test-vm: build ## real QEMU guests
	cargo test --no-fail-fast $(CARGO_FLAGS) --test vm -- --test-threads 2

# In a folder of a real disk: the OSDs use direct IO.
test-radosgw: rocksdb ## the tests of S3 against Ceph's radosgw (Debian packages), no part of `make test`
	@scripts/bench/install-deps.sh --radosgw
	cargo test --no-fail-fast $(CARGO_FLAGS) --test it --no-run
	scripts/radosgw.sh run "$(CARGO_TARGET_DIR)/radosgw" cargo test $(CARGO_FLAGS) --test it s3:: -- --test-threads 1

test-s3-servers: rocksdb moto ## the same against MinIO, SeaweedFS, Garage and rclone (from conda-forge)
	scripts/s3-servers.sh test "$(HOME)/.cache/ogee-s3-servers" cargo test $(CARGO_FLAGS) --test it

test-postgres: build ## PostgreSQL on a mounted volume through kill -9 (root; apt-get install postgresql), no part of `make test`
	$(AS_ROOT) cargo test --no-fail-fast $(CARGO_FLAGS) --test postgres -- --nocapture

# make test-operations SCENARIOS=first_year SCENARIO_ARGS=--bars also holds the guest's p99 to its bar.
SCENARIOS ?= first_year full_disk alerts console why
test-operations: build browser old-build ## an operator's days on several hosts: growth, alerts, the console, `why` (root)
	failed=0; for name in $(SCENARIOS); do OGEE_BIN="$(CARGO_TARGET_DIR)/release/ogee" $(if $(AS_ROOT),sudo -E) \
		python3 -B testing/operations/$$name.py $(SCENARIO_ARGS) || failed=1; done; exit $$failed

# make compat ROWS='qemu-sid nbd' runs some; OGEE_BINARY=path tests that binary, and nothing is compiled.
compat: $(if $(OGEE_BINARY),,build) ## QEMU, libvirt and NBD clients of three Debian releases on volumes: docs/guide/compatibility.md (root)
	$(if $(AS_ROOT),sudo -E) scripts/compat/compat.py --ogee "$(or $(OGEE_BINARY),$(CARGO_TARGET_DIR)/release/ogee)" $(ROWS)

# TORTURE_ARGS is for the torture: `make torture TORTURE_ARGS='--seconds 90 --runs 20 --seed 7'`. It needs root.
TORTURE_ARGS ?= --minutes 20
torture: rocksdb old-build ## real processes under kills, stops, partitions and full disks, the whole history checked; then the long searches
	cargo build $(CARGO_FLAGS) --bin ogee --example torture --example operator
	$(if $(AS_ROOT),sudo -E) "$(CARGO_TARGET_DIR)/release/examples/torture" $(TORTURE_ARGS)
	"$(CARGO_TARGET_DIR)/release/examples/operator" $(or $(SEED),1) $(STEPS)
	$(MAKE) sim SEEDS=500
	OGEE_SEED=$$(date +%s) cargo test $(CARGO_FLAGS) --test process upgrade::
	OGEE_FUZZ_ROUNDS=20 cargo test $(CARGO_FLAGS) --test process fuzz_smoke::

# make operator SEED=7 STEPS=2000; the same seed types the same commands.
STEPS ?= 2000
operator: build ## all volume commands in random order at a real cluster under kills, every page compared
	cargo build $(CARGO_FLAGS) --example operator
	"$(CARGO_TARGET_DIR)/release/examples/operator" $(or $(SEED),1) $(STEPS)

stalls: build ## how long IO stands still when a chunkserver dies or hangs, held to its bars: on a quiet machine
	OGEE_STALL_BARS=1 cargo test $(CARGO_FLAGS) --test process stall:: -- --nocapture

# 60 seeds, one of them twice, and every canary within 200 seeds.
test-sim: build ## the whole cluster simulated in one thread, by seed; planted bugs must be found
	CARGO_TARGET_$(HOST_TRIPLE)_RUNNER="nice -n 10" cargo test $(CARGO_FLAGS) --test sim

# make sim SEEDS=2000 FROM=1 JOBS=2; make sim SEED=7 replays one (with RUST_LOG=debug it talks); CANARY=skip-fence plants a bug.
# PROFILE=disasters: replicas that move, old metadata, lost and cloned disks (testing/sim/tests/sim/disasters.rs).
SEEDS ?= 1000000
FROM ?= 1
JOBS ?= 2
sim: rocksdb ## simulate seed after seed, without end unless SEEDS= is given
	cargo test --no-fail-fast $(CARGO_FLAGS) --test sim -- $(if $(SEED),one $(SEED) $(CANARY) $(PROFILE),--from $(FROM) --seeds $(SEEDS) --jobs $(JOBS) $(if $(CANARY),--canary $(CANARY)) $(if $(PROFILE),--profile $(PROFILE)))

fuzz: rocksdb ## libFuzzer on each decoder for a minute (the gate replays what it found)
	scripts/fuzz.sh

# BENCH_ARGS is for the driver: `make bench BENCH_ARGS='--only ogee/ --reps 3 --keep'`; bench/driver/src says what there is.
BENCH_ARGS ?=
bench: dist old-build ## measure Ogee beside its earlier build, Ceph, qemu-storage-daemon and the raw disk: BENCHMARKS.md, target/bench.json
	scripts/bench/install-deps.sh
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" $(BENCH_ARGS)

bench-quick: dist ## Ogee and the raw disk alone, in about five minutes
	scripts/bench/install-deps.sh --quick
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" --quick $(BENCH_ARGS)

# BENCH_ARGS takes the place of these arguments as a whole.
BENCH_BASELINE_ARGS := --only baseline --keep --reps 6 --seconds 3
bench-baseline: dist old-build ## Ogee beside its earlier build in 12 pairs of runs, in about 20 minutes: its part of BENCHMARKS.md
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" $(or $(BENCH_ARGS),$(BENCH_BASELINE_ARGS))

BENCH_NBD_ARGS := --only nbd --keep --reps 5 --seconds 3 --size-mib 1024
bench-nbd: dist ## `ogee nbd serve` beside `ogee vhost-blk` and qemu-nbd alone, in about seven minutes: its part of BENCHMARKS.md
	scripts/bench/install-deps.sh --nbd
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" $(or $(BENCH_ARGS),$(BENCH_NBD_ARGS))

# `make bench-scale BENCH_ARGS='--only scale-copysets,scale-tail --keep --reps 5 --seconds 4'` takes parts of it.
BENCH_SCALE_ARGS := --only scale --keep --reps 3 --seconds 2 --size-mib 1024
bench-scale: dist ## more of everything, slow disks, kills, clones and snapshots, in about 20 minutes: its part of BENCHMARKS.md
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" $(or $(BENCH_ARGS),$(BENCH_SCALE_ARGS))

bench-lists: dist ## snapshot, clone and list calls with 10,000 volumes and 100,000 snapshots recorded: its part of BENCHMARKS.md
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" --lists $(BENCH_ARGS)

bench-recovery: dist ## how long `ogee mds recover` takes after all metadata is lost: its part of BENCHMARKS.md
	cargo build $(CARGO_FLAGS) --examples
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" --recovery $(BENCH_ARGS)

bench-backups: dist ## `ogee backup` beside restic and borg, which must be installed: its part of BENCHMARKS.md
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" scripts/bench/backups.sh $(BENCH_ARGS)

bench-balance: dist ## a fifth disk is filled, by Ogee and by Ceph: its part of BENCHMARKS.md
	scripts/bench/install-deps.sh
	OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" python3 scripts/bench/balance.py

# Each read of the repository takes 25 ms longer, as from a server over a network.
bench-boots: dist ## guests that boot from a backup, with and without a boot profile, beside a local clone: its part of BENCHMARKS.md
	cargo build $(CARGO_FLAGS) --examples
	OGEE_TEST_REPO_DELAY_MS=25 OGEE_BIN="$(CARGO_TARGET_DIR)/dist/ogee" "$(CARGO_TARGET_DIR)/release/examples/bench" --boots $(BENCH_ARGS)
