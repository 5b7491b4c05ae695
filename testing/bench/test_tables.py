"""Tests the benchmark's rule and its pages with made-up figures. It changes nothing."""

import json
import shutil
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

import pytest

import render
import rounds
from bench import LOADS

pytestmark = pytest.mark.rig(suites="documents")
PAGES = "README.md", "BENCHMARKS.md"


def row(iops=100, **others):
    names = """ios p50_us p99_us max_us cpu_seconds disk_read_bytes disk_written_bytes
        round_trip_ms""".split()
    return {**dict.fromkeys(names, 1), **dict.fromkeys(rounds.LIMITS, 0), "block_bytes": 4096,
            "iops": iops, **others}


def alternate(trouble, elapsed_seconds=0):
    """`trouble` has Ceph's figures for some rounds. Each round's IOPS are its number."""
    def measure(variant, number):
        return row(number, **(trouble.get(number, {}) if variant == "ceph" else {}))

    return list(rounds.alternate(("ogee", "ceph"), 3, measure, lambda: elapsed_seconds))


def counted_numbers(made):
    return sorted(round_["ogee"]["iops"] for round_ in rounds.counted(made, 3))


def pages(changed):
    """Renders a run in which all are equally fast, except for these loads' rounds."""
    facts = "date ogee build ceph qemu virtual cores cpu memory_gib kernel disk seconds size_mib"
    loads = {name: {**load._asdict(),
                    "rounds": changed.get(name, [dict.fromkeys(load.variants, row())] * 3)}
             for name, load in LOADS.items()}
    data = {"run": {**dict.fromkeys(facts.split(), 1), "rounds": 3}, "loads": loads,
            "probes": [{"flushes_per_second": 1, "sha256_mib_per_second": 1}]}
    with tempfile.TemporaryDirectory() as folder:
        copies = [Path(shutil.copy(render.ROOT / page, folder)) for page in PAGES]
        with patch.multiple(render, ROOT=Path(folder), DATA=Path(folder, "results.json")):
            render.DATA.write_text(json.dumps(data))
            render.main()
        return [copy.read_text() for copy in copies]


def pair(ours, theirs, **others):
    return {"ogee": row(ours), "ceph": row(theirs, **others)}


class Checks(unittest.TestCase):
    def test_the_systems_take_turns_to_go_first(self):
        self.assertEqual([next(iter(it)) for it in alternate({})], ["ogee", "ceph", "ogee"])

    def test_each_kind_of_disturbance_replaces_the_whole_round(self):
        for name, limit in rounds.LIMITS.items():
            self.assertEqual(counted_numbers(alternate({1: {name: limit * 1.01}})), [0, 2, 3])
            self.assertEqual(len(alternate({1: {name: limit}})), 3)

    def test_repeats_end_and_the_least_disturbed_rounds_count(self):
        trouble = {n: {"stolen_share": share} for n, share in enumerate([.3, .1, .4, .2, .1])}
        self.assertEqual(counted_numbers(alternate(trouble)), [1, 3, 4])
        self.assertEqual(len(alternate(trouble, rounds.REPEAT_UNTIL_SECONDS + 1)), 3)

    def test_ratios_are_of_single_rounds_and_leave_out_replaced_ones(self):
        made = [pair(100, 100), pair(900, 1, stolen_share=.2), pair(200, 50), pair(900, 300)]
        for page in pages({"read-disk": made}):
            self.assertIn("from disk | 200 IOPS | 100 IOPS | 3.00 (1.00 to 4.00) |", page)
            self.assertNotIn("† ", page)

    def test_the_readme_shows_our_worst_load_even_if_it_was_disturbed(self):
        readme, _ = pages({"read-scattered": [pair(1, 2, stolen_share=.2)] * 5,
                           "read-cached": [pair(9, 1)] * 3})
        self.assertIn("scattered, from disk (**our worst**) † | 1 IOPS | 2 IOPS | 0.50", readme)
        self.assertNotIn("9.00", readme)
