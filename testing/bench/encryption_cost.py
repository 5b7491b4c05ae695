"""A benchmark: the share of its IOPS that an encrypted volume keeps. `make bench ONLY=encryption`.

Usage: encryption_cost.py [ROUNDS [SECONDS]]. A plain and an encrypted volume take turns, and the
result is the median of the rounds. Reads come from the cache, where the cipher weighs most.
"""

import sys
import tempfile
from statistics import median

from harness.cli import attempt, ogee
from harness.cluster import dev_up
from harness.waiting import say

ROUNDS = int(sys.argv[1]) if len(sys.argv) > 1 else 9
SECONDS = int(sys.argv[2]) if len(sys.argv) > 2 else 3
SHARE_MIN = 0.9


def iops(volume, load):
    return ogee(f"volume bench {volume} --bs 4k --ramp 1 --runtime {SECONDS} {load}")["iops"]


def share_kept(load):
    rates = {"plain": [], "encrypted": []}
    for number in range(ROUNDS):
        for volume in sorted(rates, reverse=number % 2 == 0):
            rates[volume].append(iops(volume, load))
    shares = [encrypted / plain for plain, encrypted in zip(*rates.values())]
    say(f"{load}: {median(rates['plain']):.0f} IOPS plain, {median(rates['encrypted']):.0f} "
        f"encrypted, share {median(shares):.2f} ({min(shares):.2f} to {max(shares):.2f})")
    return median(shares)


def measure():
    ogee("key create bench")
    # Many chunks, so that both volumes spread alike over the leaders.
    for volume, options in ("plain", ""), ("encrypted", "--encrypt bench"):
        ogee(f"volume create {volume} --size 512M {options}")
        iops(volume, "--rw randread --iodepth 32 --prefill")
    loads = [f"--rw {rw} --iodepth {n}" for rw in ("randread", "randwrite") for n in (1, 32)]
    return min(map(share_kept, loads))


with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:
    try:
        dev_up(folder, "--chunkservers", 3, "--mds-nodes", 1)
        worst = measure()
    finally:
        attempt(["dev", "down", "--dir", folder])
sys.exit(0 if worst >= SHARE_MIN else f"an encrypted volume keeps only {worst:.2f} of its IOPS")
