# Two commands do everything on a fresh machine: `make demo` and `make test`.
# Plain cargo works too. make adds the system packages and a ready RocksDB. Build products are
# stored outside the checkout, so that clones share the compiled dependencies.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/ogee-target
# Tests call mkfs and sfdisk, which are not on an ordinary user's PATH.
export PATH := $(PATH):/usr/sbin:/sbin
# Tests of disk access need a real file system, and Debian 13 keeps /tmp in memory.
export TMPDIR ?= /var/tmp

# The demo and the tests download RocksDB if micromamba, mamba or conda is there. ROCKSDB=source
# compiles it all the same, as the release build always does.
export ROCKSDB ?= conda
CARGO := scripts/with-rocksdb.sh $(ROCKSDB) cargo
SUITES := python3 -B testing/suites/main.py

# With another choice of packages, cargo unifies features anew and recompiles dependencies.
ALL := --locked --workspace
# The build for system tests and the demo (docs/adr/0009-build-profiles.md).
DEV := $(ALL) --profile dev
DEV_DIR := $(CARGO_TARGET_DIR)/debug
RELEASE_DIR := $(CARGO_TARGET_DIR)/release
DIST ?= $(CARGO_TARGET_DIR)/dist

# No target is a file, and each uses all cores by itself.
.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' Makefile)
.NOTPARALLEL:

help: ## list the targets, the test suites and the benchmarks
	@grep -E '^[a-z0-9-]+:.*##' Makefile | sed -E 's/:.*## /\t/' | expand -t 17
	@$(SUITES) list
	@echo; echo "ONLY='a b' selects suites, and ARGS passes options or test names to one suite."
	@echo 'CARGO_TARGET_DIR is $(CARGO_TARGET_DIR), and PREFIX is $(PREFIX).'

deps: deps-quick ## install everything that `make test` and `make test-system` need
	@.ci/install-deps.sh system
	@scripts/playwright.sh

deps-quick:
	@.ci/install-deps.sh test
	@cargo nextest --version >/dev/null 2>&1 || cargo install --locked cargo-nextest@0.9.143
	@scripts/moto.sh
	@scripts/minio.sh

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

# Also the shared libraries of the C and Python SDKs.
libraries: compilers
	$(CARGO) build $(DEV) --lib --bins --example demo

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
install-units: ## put the systemd units, their user, the folder of sockets, the udev rule, and libvirt's hook and AppArmor rule in place (DISTRO=debian or fedora)
	@test -f packaging/systemd/ogee-host.service.d/$(DISTRO).conf || { echo "install-units: DISTRO is debian or fedora" >&2; exit 2; }
	install -d "$(SYSTEM)/systemd/system" "$(DESTDIR)/etc/libvirt/hooks/qemu.d"
	for unit in packaging/systemd/*.service packaging/systemd/*.timer; do \
		$(OF_PREFIX) "$$unit" >"$(SYSTEM)/systemd/system/$${unit##*/}" || exit; done
	for dir in packaging/systemd/*.d; do \
		install -D -m 644 "$$dir/$(DISTRO).conf" "$(SYSTEM)/systemd/system/$${dir##*/}/$(DISTRO).conf" || exit; done
	install -D -m 644 packaging/sysusers.d/ogee.conf "$(SYSTEM)/sysusers.d/ogee.conf"
	install -m 644 packaging/sysusers.d/$(DISTRO).conf "$(SYSTEM)/sysusers.d/ogee-qemu.conf"
	install -D -m 644 packaging/tmpfiles.d/ogee.conf "$(SYSTEM)/tmpfiles.d/ogee.conf"
	install -D -m 644 packaging/udev/70-ogee-nvme.rules "$(SYSTEM)/udev/rules.d/70-ogee-nvme.rules"
	$(OF_PREFIX) integrations/libvirt/hook >"$(DESTDIR)/etc/libvirt/hooks/qemu.d/ogee"
	chmod 755 "$(DESTDIR)/etc/libvirt/hooks/qemu.d/ogee"
ifeq ($(DISTRO),debian)
	install -D -m 644 integrations/libvirt/apparmor/libvirt-qemu "$(DESTDIR)/etc/apparmor.d/abstractions/libvirt-qemu.d/ogee"
	install -D -m 755 integrations/libvirt/apparmor/activate "$(SYSTEM)/ogee/apparmor"
	$(if $(DESTDIR),,"$(SYSTEM)/ogee/apparmor")
endif

packers:
	@.ci/install-deps.sh release

release: packers build pack ## make all files of a release in $(CARGO_TARGET_DIR)/dist (Debian 12)

# BUILT=folder packs another build. PARTS='deb wheels' makes only those.
pack: packers ## the same from the last build; nothing is compiled
	scripts/pack.sh "$(or $(BUILT),$(RELEASE_DIR))" "$(DIST)" $(PARTS)

demo: compilers ## boot a VM from a lazy clone, snapshot, damage, roll back, kill a chunkserver
	@.ci/install-deps.sh demo
	$(CARGO) build $(DEV) --bin ogee --example demo
	@"$(DEV_DIR)/examples/demo"

book: ## build the guide with mdBook: $(CARGO_TARGET_DIR)/book/index.html
	@scripts/book.py "$(CARGO_TARGET_DIR)"

# With --examples, rustdoc gives the dependencies the same features as clippy, and reuses its work.
lint: compilers ## rustfmt, clippy and rustdoc, without warnings
	cargo fmt --all --check
	$(CARGO) clippy $(ALL) --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc $(ALL) --no-deps --lib --examples

deny: ## check the dependencies' licences, sources and advisories (needs the network)
	@cargo deny --version >/dev/null 2>&1 || cargo install --locked cargo-deny
	cargo deny $(ALL) check

# testing/suites/table.py defines the suites, and docs/internals/testing.md explains them.
test: ## unit tests, the simulation, and one real case for each front end and for backups
	@$(SUITES) $@

test-system: ## real processes, mounts, guests and multi-host scenarios (root)
	@$(SUITES) $@

test-all: ## every suite that has not passed on this code yet; takes many hours, and can be resumed
	@$(SUITES) $@

test-fresh: ## `make demo test test-system` as an ordinary user of a new Debian 13 (root)
	@ONLY=fresh $(SUITES) test-all

test-status: ## show which suites have passed on this code; compiles and installs nothing
	@$(SUITES) status

bench: ## run the benchmark that ONLY names (idle machine)
	@$(SUITES) $@

# make sim SEEDS=2000 FROM=1 JOBS=2. SEED=7 replays one seed; RUST_LOG=debug shows its log.
# docs/internals/testing.md explains BUG=skip-fence and PROFILE=disasters.
SEEDS ?= 1000000
FROM ?= 1
JOBS ?= 2
SEED_RANGE := --from $(FROM) --seeds $(SEEDS) --jobs $(JOBS) \
	$(if $(BUG),--bug $(BUG)) $(if $(PROFILE),--profile $(PROFILE))
sim: compilers ## simulate seed after seed, without end unless SEEDS= is given
	$(CARGO) test $(DEV) --test sim -- $(if $(SEED),one $(SEED) $(BUG) $(PROFILE),$(SEED_RANGE))

mutants: compilers ## mutation testing of a random sample (SEED=), or of your changes (DIFF=main)
	scripts/with-rocksdb.sh $(ROCKSDB) scripts/mutants.py \
		$(if $(SEED),--seed $(SEED)) $(if $(DIFF),--diff $(DIFF)) $(ARGS)

pictures: deps programs ## renew the guide's pictures of the console (root)
	scripts/as-root.sh env OGEE_BIN="$(DEV_DIR)/ogee" PYTHONPATH="$(CURDIR)/testing" \
		/usr/bin/python3 -B testing/operations/pictures.py
