"""A benchmark: what compression saves, and what it costs. `make bench ONLY=compression`.

Usage: compression.py [ROUNDS [SECONDS]]. It measures the space of a Debian root disk and of a
PostgreSQL database. Then a plain and a compressed volume with the pages of that root disk take
turns under each load. It needs root, because it drops the page cache before cold reads.
"""

import csv
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
import uuid
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from harness.cli import attempt, command, ogee
from harness.cluster import dev_up
from harness.commands import run
from harness.debian import bootstrap
from harness.waiting import say, wait_for

ROUNDS = int(sys.argv[1]) if len(sys.argv) > 1 else 5
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 2
PAGE, MIB = 4096, 1 << 20
CACHE = Path.home() / ".cache/ogee-bench-compression"
SERVER_PACKAGES = ("linux-image-amd64", "systemd-sysv", "openssh-server", "python3", "nginx",
                   "postgresql", "curl", "git", "vim", "man-db", "locales")
ORDERS = 500_000
# Large enough that few reads of a round find their page in the cache.
READ_MIB = 2048
# Large enough that its pass outlasts a measurement.
PASS_MIB = 768


def debian_root():
    root = CACHE / "debian"
    if not root.exists():
        bootstrap(root, "trixie", SERVER_PACKAGES)
    return root


def postgres_data():
    """Orders with UUIDs, times, English text and JSON, and three indexes."""
    data = CACHE / "postgres"
    if data.exists():
        return data
    documents = sorted((debian_root() / "usr/share/vim").glob("*/doc/*.txt"))
    words = re.findall(r"[A-Za-z]+", " ".join(it.read_text(errors="ignore") for it in documents))
    rng = random.Random(1)
    customers = [uuid.UUID(int=rng.getrandbits(128)) for _ in range(ORDERS // 10)]

    def sentence(length):
        start = rng.randrange(len(words) - length)
        return " ".join(words[start:start + length])

    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        with open(f"{folder}/orders.csv", "w") as file:
            rows = csv.writer(file)
            for number in range(ORDERS):
                details = {"sku": f"{rng.getrandbits(40):x}", "quantity": rng.randint(1, 20),
                           "title": sentence(4), "gift": rng.random() < 0.1}
                created = time.gmtime(1_700_000_000 + 60 * number + rng.randrange(60))
                rows.writerow([uuid.UUID(int=rng.getrandbits(128)), rng.choice(customers),
                               time.strftime("%F %T", created), rng.randrange(100_000) / 100,
                               sentence(rng.randint(5, 40)), json.dumps(details)])
        shutil.chown(folder, "postgres")
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        as_postgres = f"runuser -u postgres -- {programs}"
        run(f"""cd {folder}; {as_postgres}/initdb --no-sync data
            {as_postgres}/postgres --single -F -D data -c exit_on_error=on postgres <<END
create table orders (id uuid primary key, customer uuid, created timestamptz, total numeric, \\
    note text, details jsonb)
create index on orders (customer)
create index on orders (created)
copy orders from '{folder}/orders.csv' csv
vacuum analyze
END
            rm -r data/pg_wal/*; mv data {data}""", timeout=None)
    return data


def ext4_image(content, image):
    """A new file system has no stale data in its free space, like one after `fstrim`."""
    run(f"mke2fs -q -t ext4 -d {content} {image} 4G", timeout=None)
    return image


@contextmanager
def cluster(chunkservers):
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
        try:
            dev_up(folder, "--chunkservers", chunkservers, "--mds-nodes", 1)
            yield Path(folder)
        finally:
            attempt(["dev", "down", "--dir", folder])


def pool():
    return ogee("pool show default")


def compressed_pages():
    """The chunkservers' own counters. The pool's figures are too old to show a short pass."""
    total = 0
    for config in Path(os.environ["OGEE_DIR"]).glob("cs-*/chunkserver.toml"):
        address = tomllib.loads(config.read_text())["metrics"]
        page = run(f"curl -sS --noproxy '*' http://{address}/metrics")
        total += int(re.search(r"(?m)^ogee_cleaner_compressed_pages\S* (\d+)", page)[1])
    return total


def is_compressing(seconds):
    before = compressed_pages()
    time.sleep(seconds)
    return compressed_pages() > before


def start_pass():
    before = compressed_pages()
    ogee("pool set default --compression zstd --compress-now")
    wait_for("the pass to begin", lambda: compressed_pages() > before, pause=0.1)


def finish_pass():
    wait_for("the pass to end", lambda: not is_compressing(3) and pool()["compressing"] == 0)


def index_bytes(folder):
    """RocksDB's tables and its log."""
    paths = [path for suffix in ("sst", "log") for path in folder.glob(f"cs-*/data/meta/*.{suffix}")]
    assert paths, "no index was found"
    return sum(path.stat().st_size for path in paths)


def stored_share(name, image):
    """Returns the bytes of pages and index after a pass, as a share of those before it."""
    with cluster(1) as folder:
        def stored(state):
            # A restart turns RocksDB's log, whose size does not depend on the data, into tables.
            ogee("dev down")
            dev_up(folder)
            pages = wait_for("a report", lambda: pool()["stored_bytes"])
            index = index_bytes(folder)
            say(f"{name}, {state}: {pages / MIB:.1f} MiB of pages, {index / MIB:.1f} MiB of index")
            return pages + index

        ogee(f"image import {image} data --format raw")
        plain = stored("plain")
        start_pass()
        finish_pass()
        return stored("compressed") / plain


def dense_image(source, image, mib):
    """Repeats the pages of `source` that are not zero, so that no read finds a hole."""
    with open(image, "wb") as out:
        while out.tell() < mib * MIB:
            with open(source, "rb") as file:
                while (page := file.read(PAGE)) and out.tell() < mib * MIB:
                    if page != bytes(PAGE):
                        out.write(page)
    return image


def bench_line(volume, load):
    return f"volume bench {volume} {load} --ramp 0 --runtime {SECONDS}"


def cold(volume, load):
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("1")
    return ogee(bench_line(volume, load))


def small_reads_beside_large(volume):
    """The p99 of cached small reads, which wait if the large reads block the event loop."""
    cold("recent", "--rw read --bs 1M --iodepth 4")
    line = bench_line(volume, "--rw read --bs 1M --iodepth 1")
    with subprocess.Popen(command(line), stdout=subprocess.DEVNULL):
        return ogee(bench_line("recent", "--rw randread --bs 4k --iodepth 1"))["p99_us"]


def ratio(what, pairs):
    """Takes each round's figures without and with compression, and returns the median ratio."""
    ratios = [compressed / plain for plain, compressed in pairs]
    plain, compressed = map(median, zip(*pairs))
    say(f"{what}: {plain:.0f} plain, {compressed:.0f} compressed, ratio {median(ratios):.2f} "
        f"({min(ratios):.2f} to {max(ratios):.2f})")
    return median(ratios)


def compare(what, measure):
    pairs = []
    for number in range(ROUNDS):
        order = sorted(["plain", "compressed"], reverse=number % 2 == 0)
        figures = {volume: measure(volume) for volume in order}
        pairs.append((figures["plain"], figures["compressed"]))
    return ratio(what, pairs)


def measure_reads(image):
    ogee(f"image import {image} compressed --format raw")
    start_pass()
    finish_pass()
    ogee("pool set default --compression off")
    ogee(f"image import {image} plain --format raw")
    ogee("volume create recent --size 64M")
    ogee(bench_line("recent", "--rw randread --bs 4k --prefill"))
    time.sleep(15)
    small = compare("cold 4 KiB reads, IOPS",
                    lambda it: cold(it, "--rw randread --bs 4k --iodepth 32")["iops"])
    large = compare("cold 1 MiB reads, MiB/s",
                    lambda it: cold(it, "--rw read --bs 1M --iodepth 16")["iops"])
    compare("p99 of small reads beside 1 MiB reads, µs", small_reads_beside_large)
    return small, large


def measure_writes(image):
    def write():
        return ogee(bench_line("recent", "--rw randwrite --bs 4k --iodepth 4"))

    ogee("volume create recent --size 64M")
    ogee(bench_line("recent", "--rw randwrite --bs 4k --prefill"))
    iops, p99 = [], []
    for number in range(ROUNDS):
        ogee(f"image import {image} pass-{number} --format raw")
        os.sync()
        time.sleep(5)
        figures = {}
        for codec in sorted(["off", "zstd"], reverse=number % 2 == 0):
            ogee(f"pool set default --compression {codec}")
            figures[codec] = write()
        start_pass()
        during = write()
        assert is_compressing(0.5), "the pass has ended during the measurement"
        finish_pass()
        iops.append((figures["off"]["iops"], figures["zstd"]["iops"]))
        p99.append((figures["off"]["p99_us"], during["p99_us"]))
    return ratio("writes to recent data, IOPS", iops), ratio("their p99 during a pass, µs", p99)


CACHE.mkdir(parents=True, exist_ok=True)
with tempfile.TemporaryDirectory(dir="/var/tmp") as work:
    debian = ext4_image(debian_root(), f"{work}/debian.raw")
    debian_share = stored_share("Debian", debian)
    postgres_share = stored_share("PostgreSQL", ext4_image(postgres_data(), f"{work}/postgres.raw"))
    dense = dense_image(debian, f"{work}/dense.raw", READ_MIB)
    with cluster(3):
        small_reads, large_reads = measure_reads(dense)
    os.truncate(dense, PASS_MIB * MIB)
    with cluster(3):
        writes, p99_in_pass = measure_writes(dense)

TARGETS = [("space of Debian", debian_share, 0, 0.5),
           ("space of PostgreSQL", postgres_share, 0, 0.6),
           ("cold 4 KiB reads", small_reads, 0.8, None),
           ("cold 1 MiB reads", large_reads, 0.5, None),
           # No loss, within the noise of the rounds.
           ("writes", writes, 0.95, None),
           ("p99 of writes during a pass", p99_in_pass, 0, 1.5)]
missed = [name for name, figure, least, most in TARGETS if not least <= figure <= (most or figure)]
for name, figure, _, _ in TARGETS:
    say(f"{name}: {figure:.2f}")
sys.exit(f"missed: {', '.join(missed)}" if missed else 0)
