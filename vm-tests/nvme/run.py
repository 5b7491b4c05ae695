#!/usr/bin/env python3
"""Tests the NVMe/TCP gateways of the `ogee` in OGEE_BIN against real kernels. Needs root."""

import argparse
import logging
import random
from unittest import SkipTest

import crossings
import drill
import features
import hazards
from harness.linux import KERNELS, Linux, kernel, system
from harness.namespaces import SUBNET
from harness.waiting import say
from rig import Rig
from scenario import scenario


def ext4_drill(rig):
    say(f"--seed {arguments.seed}")
    drill.drill(rig, arguments.faults, f"{arguments.seed} {rig.suite}")


QUICK = [
    features.discovery_and_allowed_hosts,
    features.digests_and_discard,
    features.read_only_snapshot,
    features.chap,
    *hazards.HARMS,
    hazards.late_write_in_a_frozen_gateway,
]
CASES = {case.__name__: case for case in [
    *QUICK,
    hazards.late_write_on_its_way_to_a_chunkserver,
    hazards.takeover_by_a_standby_that_missed_growth,
    hazards.faulty_targets_are_noticed,
    features.snapshot_path_that_is_cut_from_the_cluster,
    features.chap_again_on_a_live_path,
    features.sector_sizes_and_queue_options,
    features.everyday_commands,
    features.growth_and_rename_under_ext4,
    features.shared_disk_and_a_removed_host,
    features.host_that_reaches_only_the_standby,
    features.printed_line_while_a_gateway_is_down,
    features.io_and_reconnects_without_the_mds,
    features.full_pool,
    crossings.host_that_returns_to_a_shared_disk,
    crossings.owner_that_reaches_only_a_minority,
    crossings.move_to_two_replicas_and_back,
    crossings.policy_and_lazy_restore,
    crossings.flatten_of_a_tenants_clone,
    crossings.rekey_that_the_standby_cannot_follow,
    crossings.mirror_that_fails_over_and_back,
    crossings.recovery_from_before_a_takeover,
    drill.stops_and_upgrades_under_a_writer,
    ext4_drill,
]}


def story():
    logging.basicConfig(filename="commands.log", level=logging.INFO,
                        format="%(asctime)s %(message)s")
    rig = Rig()
    for rig.suite in suites:
        with Linux(rig.suite, root=root, lan_ip=f"{SUBNET}.21", cpus=2) as rig.linux:
            rig.linux.run("dmesg --clear; dmesg --console-level info")
            for case in cases:
                rig.wait_for_gateways()
                say(f"Linux {rig.linux.release}: {case.__name__}")
                try:
                    case(rig)
                except SkipTest as reason:
                    say(f"  skipped: {reason}")
                rig.clean_up()


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("cases", nargs="*", help=f"by default all: {', '.join(CASES)}")
parser.add_argument("--quick", action="store_true", help="the cases of the suite `system-long`")
parser.add_argument("--kernel", action="append", choices=KERNELS, help="by default all")
parser.add_argument("--faults", type=int, default=50, help="of the drill, for each kernel")
parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="of the drill")
arguments = parser.parse_args()
if unknown := set(arguments.cases) - set(CASES):
    parser.error(f"no case is called {unknown.pop()}; --help lists them")
cases = QUICK if arguments.quick else [CASES[name] for name in arguments.cases or CASES]
suites = arguments.kernel or KERNELS
# The scenario has no network to download from.
system()
root = system() if arguments.quick else system("python3")
for suite in suites:
    kernel(suite)
scenario(story)
