"""The table of all test suites and benchmarks. docs/internals/testing.md explains the tiers.

A step is a line of shell, or a `Nextest`. In a line, main.py fills in these fields:

    {cargo}     cargo with a ready RocksDB
    {all}       cargo's options that select the workspace; {dev} adds the profile of system tests
    {sudo}      the words before a command that needs root; {as_root} before cargo, for its tests
    {pytest}    pytest, with the tests of this suite selected; harness/rig.py assigns them
    {python}    Python, for a script that imports the harness
    {target}    the build folder
    {args}      the user's ARGS; {args_or:WORDS} has a default

The class Fields in main.py has the few others.

Steps find the program under test in $OGEE_BIN, a release in $DIST, and its package in $PACKAGE.
"""

from dataclasses import dataclass

# The tiers. `make test` runs the first, `make test-system` the second, and `make test-all` all
# three. Benchmarks are no tier, and their results are not recorded.
QUICK, SYSTEM, LONG, BENCH = "test", "test-system", "test-all", "bench"

# The test programs of these packages start real processes or the simulation, and are compiled with
# the profile `dev`. All other Rust tests are unit and component tests.
SYSTEM_PACKAGES = {"ogee-cli", "ogee-process-tests", "ogee-sim", "ogee-torture", "ogee-vm-tests"}


@dataclass(frozen=True)
class Rule:
    """Assigns the tests of one program to a suite, if their names match a regular expression."""

    suite: str
    program: str
    pattern: str
    # Also assigns the program's tests that are not marked as ignored.
    or_not_ignored: bool = False


# The first matching rule decides, and a test without one belongs to the suite `system`. Every test
# therefore has exactly one suite. A rule that matches no test is an error, so that renaming a test
# cannot silently move it to another tier.
RULES = [
    Rule("smoke", "sim", "quick::.*", or_not_ignored=True),
    Rule("smoke", "vm", "chunkserver_killed::.*"),
    Rule("smoke", "process", "nbd_clients::fio_verifies_while_chunkservers_are_killed"),
    Rule("smoke", "process", "nvme_gateways::a_host_keeps_its_disk_when_owners_stop_and_die.*"),
    Rule("smoke", "ogee", "backup::volumes_are_backed_up_and_restored"),
    Rule("system-long", "sim", "finds_bug::skip_lease_wait"),
    Rule("system-long", "sim", "finds_bug::move_ignores_hidden_snapshot"),
    Rule("system-long", "sim", "finds_bug::late_mirror_worker"),
    Rule("system-long", "vm", "migrate::a_verifying_guest_moves_there_and_back"),
    Rule("system-long", "vm", "migrate_nbd::.*"),
    Rule("system-long", "vm", "mapped_device::.*"),
    Rule("system-long", "process", "operator::injected_bugs_are_found"),
    Rule("two-hosts", "vm", "two_hosts::trial_.*"),
    Rule("pool-moves", "vm", "pool_moves::trial_.*"),
    Rule("postgres", "postgres", ".*"),
]


@dataclass(frozen=True)
class Nextest:
    """Compiles and runs the system tests that RULES assign to the suite."""

    # Three tests share a core, because a cluster mostly waits for timers and the disk.
    options: str = "--test-threads $((3 * $(nproc)))"


@dataclass(frozen=True)
class Suite:
    name: str
    tier: str
    about: str
    steps: list
    # What the machine must offer. Without it the suite is skipped: see `obstacle` in main.py.
    needs: str = ""
    # Commands that install packages. If one fails, the suite is skipped.
    install: str = ""
    # The make target that builds what the steps test: programs, libraries, build or
    # release. With `compilers`, the steps compile it themselves.
    build: str = ""
    # Patterns of the documents that its tests read, and of the Python rigs that it uses without
    # naming them in a step. Other documents and rigs cannot affect its result.
    reads: str = ""
    # Whether it leaves out the tests that need MinIO where that cannot be installed.
    wants_minio: bool = False


def packages(job):
    return f".ci/install-deps.sh {job}"


def cargo_test(words):
    return "{cargo} test {dev} " + words + " {args}"


def pytest(folder, options="-sv"):
    """By default it shows the output at once, because these tests take minutes or hours."""
    return f"{{pytest}} testing/{folder} {options} {{args}}"


def benchmark(name, options=""):
    return f"{{python}} testing/bench/{name}.py {options} {{args}}"


QUICK_DEPS, ALL_DEPS = "make -s deps-quick", "make -s deps"
BENCH_DEPS = "testing/bench/install-deps.sh"
UNIT = "{all} --lib --bins {unit_programs}"

SUITES = [
    Suite("documents", QUICK, "the rules of the repository, and the tables of the benchmark",
          ["{cargo} test {all} --test tidy -- {args}", "{pytest} -q testing/bench"],
          install=packages("test"), build="compilers", reads="*"),
    Suite("scripts", QUICK, "the Python code that runs the other suites, and release signing",
          ["{pytest} -q testing/suites testing/harness testing/scripts {args}"],
          install=packages("test")),
    Suite("unit", QUICK, "unit, property and component tests, and the fuzzers' corpora",
          ["{cargo} test " + UNIT + " --no-run",
           "OGEE_ALL_HISTORIES=1 {cargo} nextest run " + UNIT
           + " --run-ignored all {args} {skip_minio}"],
          install=QUICK_DEPS, build="compilers", wants_minio=True,
          reads="docs/guide/*.md docs/internals/access-table.md"),
    Suite("doctests", QUICK, "the examples in the documentation of the crates",
          ["{cargo} test {all} --doc {args}"], install=packages("build"), build="compilers"),
    Suite("smoke", QUICK, "the simulation; a real case each of vhost-user, NBD, NVMe/TCP, backups",
          ["{cargo} build {dev} --bin ogee --example demo", Nextest()],
          install=QUICK_DEPS, build="compilers"),

    Suite("system", SYSTEM, "real processes, mounts and guests; more seeds, and injected bugs",
          ["{cargo} build {dev} --lib --bins --examples", Nextest()],
          needs="root", install=ALL_DEPS, build="compilers", wants_minio=True,
          reads="docs/guide/move-a-disk.md"),
    Suite("operations", SYSTEM, "scenarios with several hosts: maintenance, faults, the console",
          [pytest("operations", "-v --durations 5 --numprocesses $((2 * $(nproc)))")],
          needs="root", install=ALL_DEPS, build="programs"),
    Suite("csi-quick", SYSTEM, "the main calls of the CSI plugin, on two nodes with real kernels",
          [pytest("csi", "-v")], needs="root", install=ALL_DEPS, build="programs"),

    Suite("lint", LONG, "rustfmt, clippy and rustdoc", ["make lint"]),
    Suite("deny", LONG, "licences, sources and advisories of the dependencies", ["make deny"]),
    Suite("system-long", LONG, "the system tests that take five minutes or more each",
          ["{cargo} build {dev} --lib --bins --examples", Nextest()],
          needs="root", install=ALL_DEPS, build="compilers"),
    Suite("operations-long", LONG, "a first year of maintenance; a small site after ransomware",
          [pytest("operations", "-v --numprocesses 2 {deselect_minio}")],
          needs="root", install=ALL_DEPS, build="programs", wants_minio=True),
    Suite("sim", LONG, "2,000 seeds of the simulation, each with its own mix of features",
          ["{cargo} test {dev} --test sim -- --jobs $(nproc) "
           "{args_or:--seeds 2000 --profile mixed}"],
          build="compilers"),
    Suite("torture", LONG, "real processes under random faults for 20 minutes",
          ["{sudo} {target}/debug/torture {args_or:--minutes 20}"],
          needs="root", install=ALL_DEPS, build="programs"),
    Suite("operator", LONG, "2,000 random volume commands under kills, compared with a model",
          ["{target}/debug/operator {args_or:1 2000}"], install=ALL_DEPS, build="programs"),
    Suite("upgrades", LONG, "rolling upgrades with a new random seed",
          ["OGEE_SEED=${{OGEE_SEED:-$(date +%s)}} "
           + cargo_test("--test process -- --include-ignored upgrade::")],
          install=ALL_DEPS, build="programs"),
    Suite("power-cuts", LONG, "300 power cuts under load, on ext4 and XFS",
          ["{as_root} OGEE_POWER_CUTS=${{OGEE_POWER_CUTS:-150}} "
           + cargo_test("--test power_cuts -- --ignored --test-threads 1")],
          needs="root", install=ALL_DEPS, build="programs"),
    Suite("clone-cycles", LONG, "500,000 clones come and go; memory and disk use must not grow",
          ["OGEE_CLONE_CYCLES=${{OGEE_CLONE_CYCLES:-500000}} "
           "{cargo} test {all} --lib --test it -- --nocapture clone_cycles"], build="compilers"),
    Suite("fuzz", LONG, "20 times the usual mutations of the corpora; libFuzzer on each decoder",
          ["OGEE_FUZZ_ROUNDS=20 {cargo} test {dev} --test corpus",
           "scripts/with-rocksdb.sh source scripts/fuzz.sh {args}"], build="compilers"),
    Suite("radosgw", LONG, "the tests of S3 against Ceph's radosgw",
          ["{cargo} test {all} --lib --test it --no-run",
           # The OSDs use direct IO, so their folder must be on a real disk.
           "scripts/radosgw.sh run {target}/radosgw "
           "{cargo} test {all} --lib --test it -- --include-ignored s3:: minio --test-threads 1"],
          install=f"{QUICK_DEPS} && {BENCH_DEPS} --radosgw", build="compilers"),
    Suite("s3-servers", LONG, "the tests of S3 against MinIO, SeaweedFS, Garage and rclone",
          ["scripts/s3-servers.sh test ~/.cache/ogee-s3-servers "
           "{cargo} test {all} --test it -- --include-ignored"],
          needs="micromamba", install=QUICK_DEPS, build="compilers"),
    Suite("rest", LONG, "generated requests against the REST API and its OpenAPI file",
          ['scripts/schemathesis.sh "$OGEE_BIN" {args}'], install=QUICK_DEPS, build="programs"),
    Suite("postgres", LONG, "PostgreSQL on a mounted volume while daemons are killed",
          [Nextest("--no-capture")], needs="root postgresql", install=ALL_DEPS, build="programs"),
    Suite("two-hosts", LONG, "twenty alternating deaths of two hosts, under a writer and a guest",
          ["{pytest} testing/operations -sv", Nextest()],
          needs="root", install=ALL_DEPS, build="programs"),
    Suite("pool-moves", LONG, "twenty pool moves under a verifying guest, with its longest pause",
          [Nextest("--no-capture")], install=ALL_DEPS, build="programs"),
    Suite("renewal", LONG, "twenty renewals of one-minute certificates under a guest",
          ["OGEE_RENEWALS=20 " + cargo_test("--test vm -- --ignored renewal::")],
          install=ALL_DEPS, build="programs"),
    Suite("migration", LONG, "50 live migrations over NBD, with cancels and killed daemons",
          ["OGEE_MIGRATIONS=50 " + cargo_test("--test vm -- --ignored migrate_nbd::")],
          install=ALL_DEPS, build="programs"),
    Suite("lost-site", LONG, "a fleet of 2,000 clones is restored after ransomware (hours)",
          [pytest("operations")],
          needs="root minio", install=ALL_DEPS, build="programs"),
    Suite("second-site", LONG, "PostgreSQL fails over to a second site and back",
          [pytest("operations")],
          needs="root postgresql", install=ALL_DEPS, build="programs"),
    Suite("nvme-quick", LONG, "the ten most important cases of NVMe/TCP, against Linux 6.12",
          [pytest("nvme", "-sv --kernel=trixie")],
          needs="root", install=packages("nvme"), build="programs"),
    Suite("nvme", LONG, "NVMe/TCP against three Linux kernels, each with 50 faults under ext4",
          [pytest("nvme")],
          needs="root", install=packages("nvme"), build="programs"),
    Suite("nvme-fleet", LONG, "NVMe/TCP gateways with bad hosts, a thin link and 1,000 exports",
          [pytest("nvme_fleet")],
          needs="root", install=packages("nvme"), build="build"),
    Suite("libvirt", LONG, "libvirt hosts: the usual mistakes, whole VMs, failovers, random steps",
          [pytest("libvirt")],
          needs="root", install=packages("libvirt"), build="programs"),
    Suite("stock-host", LONG, "a hypervisor with its own kernel, AppArmor and nested KVM",
          [pytest("libvirt")],
          needs="root", install=packages("rig"), build="programs"),
    Suite("microvm", LONG, "Firecracker or Cloud Hypervisor (HYPERVISOR=PATH) boots from a clone",
          [pytest("libvirt")],
          needs="root hypervisor", install=packages("rig"), build="programs"),
    Suite("csi", LONG, "the CSI plugin under Kubernetes and Nomad",
          ["testing/csi/platforms.sh ~/.cache/ogee-csi " + pytest("csi")],
          needs="root micromamba", install=f"{ALL_DEPS} && {packages('image')}",
          build="libraries"),
    Suite("cinder", LONG, "the Cinder driver under Tempest, and with os-brick in guests",
          [pytest("openstack")],
          needs="root", install=packages("rig"), build="libraries",
          reads="docs/guide/openstack.md"),
    Suite("compat", LONG, "QEMU, libvirt and NBD clients of three Debian releases",
          [pytest("compat")],
          needs="root", install=packages("rig"), build="programs", reads="docs/guide/libvirt.md"),
    Suite("arm64", LONG, "cross-compiles for arm64; unit tests and a mixed cluster under emulation",
          [pytest("arm64")], needs="root", install=f"{ALL_DEPS} && {packages('rig')}",
          build="programs"),
    Suite("release", LONG, "installs or runs each file of a release",
          [pytest("release")], needs="root micromamba",
          install=f"{packages('rig')} && {packages('image')}", build="release"),
    Suite("deb", LONG, "follows the guide with the package on Debian 12 and 13",
          [f'{{sudo}} scripts/try-{where}.sh "$PACKAGE" {debian}'
           for debian in (12, 13) for where in ("deb", "guest")],
          needs="root", install=packages("rig"), build="release",
          reads="docs/guide/install.md docs/guide/encryption-at-rest.md docs/guide/bare-host.md"),
    Suite("quick-start", LONG, "runs the commands of the guide's quick start on three hosts",
          [pytest("libvirt")], needs="root",
          install=packages("rig"), build="release", reads="docs/guide/quick-start.md"),
    Suite("soak", LONG, "the package as a small fleet, under users and faults for two hours",
          [pytest("soak")],
          needs="root", install=packages("soak"), build="release"),
    Suite("fresh", LONG, "`make demo test test-system` as an ordinary user of a new Debian 13",
          ["scripts/try-fresh.sh {args}"], needs="root", install=packages("image"),
          reads="testing/bench/* testing/csi/* testing/operations/*"),
]

BENCHMARKS = [
    Suite("ceph", BENCH, "Ogee beside Ceph RBD; writes BENCHMARKS.md (the default)",
          [benchmark("bench", '--ogee "$OGEE_BIN" --build "$BENCH_BUILD"'),
           "python3 -B testing/bench/render.py"],
          needs="root", install=BENCH_DEPS, build="build"),
    Suite("network", BENCH, "this build and OLD=PATH on thin links and beside neighbours",
          [benchmark("network", '${{OLD:+"$OLD"}} "$OGEE_BIN"')],
          needs="root", install=f"{BENCH_DEPS} --network && scripts/moto.sh", build="build"),
    Suite("mirror", BENCH, "one sync of a mirror, beside rbd-mirror",
          [benchmark("mirroring")], needs="root", install=BENCH_DEPS, build="build"),
    Suite("encryption", BENCH, "4 KiB IO with and without encryption",
          [benchmark("encryption_cost")], build="build"),
    Suite("compression", BENCH, "the space that compression saves, and its cost for IO",
          [benchmark("compression")], needs="root postgresql", install=BENCH_DEPS, build="build"),
    Suite("nvme", BENCH, "the CPU time per IO of an NVMe/TCP gateway, beside NBD",
          [benchmark("nvme_cost")], build="build"),
    Suite("healing", BENCH, "the bytes that a catch-up and a rebuild send",
          [benchmark("healing_cost")], needs="root", install=ALL_DEPS, build="programs"),
    Suite("aged", BENCH, "device requests and free space of an old, nearly full disk",
          [benchmark("aged_pool")], needs="root", install=ALL_DEPS, build="programs"),
    Suite("large-disk", BENCH, "small IO and a deletion on a full disk of 8 TB (needs 8 GiB)",
          ["FILL_DISK={target}/debug/fill-disk " + benchmark("large_disk")],
          needs="root", install=f"{ALL_DEPS} && make -s programs", build="programs"),
    Suite("backups", BENCH, "requests and bytes of a backup, with 10 and 10,000 backups present",
          ["OGEE_BACKUPS=10000 {cargo} test {all} --test it costs:: -- --nocapture"],
          install=QUICK_DEPS, build="compilers"),
    Suite("history", BENCH, "the size of the console's history; mds-load measures its CPU time",
          ["OGEE_HISTORY_DAYS=8 {cargo} test {all} --lib ten_thousand_busy_volumes -- --nocapture"],
          install=QUICK_DEPS, build="compilers"),
    Suite("mds-load", BENCH, "a real MDS under 1,000 simulated chunkservers and 100,000 volumes",
          ["{target}/debug/mds-load {args}"], install="make -s programs", build="programs"),
]
