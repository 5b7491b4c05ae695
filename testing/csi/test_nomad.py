"""Nomad starts the controller and makes its calls."""
import json
import os
from pathlib import Path

from csi.nodes import join, same
from harness import MIB
from harness.cli import ogee
from harness.cluster import mds
from harness.commands import run, succeeds
from harness.daemons import Daemon
from harness.waiting import say, wait_for


def create(name, mib, source=""):
    run("nomad volume create -", f"""
        id = "{name}"
        name = "{name}"
        type = "csi"
        plugin_id = "ogee"
        capacity_min = "{mib}MiB"
        {source}
        parameters {{ iops = "700" }}
        capability {{
          access_mode = "single-node-writer"
          attachment_mode = "file-system"
        }}""")
    volume = ogee(f"volume show k8s/{name}")
    known = json.loads(run(f"nomad volume status -type csi -json {name}"))
    same([volume["size_bytes"], known["Capacity"]], [mib * MIB] * 2)
    same(known["ExternalID"], volume["disk_id"])
    same(volume["limits"]["iops"]["rate"], 700)
    return volume


def test_nomad_manages_volumes_and_snapshots():
    certificate = join("operator", "controller", "--tenant k8s")
    # Keep Nomad away from the machine's control groups.
    run("umount --recursive --lazy /sys/fs/cgroup || true; mount -t tmpfs memory /run")
    Path("agent.hcl").write_text("""
        disable_update_check = true
        client {
          cpu_total_compute = 1000
          options = {
            "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
            "driver.allowlist" = "raw_exec"
          }
        }""")
    Daemon("logs/nomad", "env TMPDIR=/run nomad agent -dev -config agent.hcl")
    wait_for("Nomad", lambda: succeeds("nomad node status | grep -w ready"), pause=1)
    run("nomad job run -detach -", f"""
        job "ogee" {{
          task "controller" {{
            driver = "raw_exec"
            config {{
              command = "{os.getcwd()}/bin/ogee"
              args = ["daemon", "csi", "controller", "--mds={mds()}", "--tls-dir={certificate}"]
            }}
            csi_plugin {{
              id = "ogee"
              type = "controller"
            }}
          }}
        }}""")
    healthy = "nomad plugin status -type csi ogee | grep 'Controllers Healthy *= 1'"
    wait_for("the plugin", lambda: succeeds(healthy), pause=1)

    say("Nomad creates, grows, snapshots, restores, clones, lists and deletes")
    volume = create("data", 32)["disk_id"]
    same(create("data", 64)["disk_id"], volume)
    run("nomad volume snapshot create data monday")
    listed = json.loads(run("nomad operator api -X GET '/v1/volumes/snapshot?plugin_id=ogee'"))
    [snapshot] = listed["Snapshots"]
    same([snapshot[key] for key in ("ExternalSourceVolumeID", "SizeBytes", "IsReady")],
         [volume, 64 * MIB, True])
    same(create("restored", 96, f'snapshot_id = "{snapshot["ID"]}"')["parent"], "k8s/data@monday")
    same(create("cloned", 64, f'clone_id = "{volume}"')["parent"], "k8s/data")
    listed = json.loads(run("nomad operator api -X GET '/v1/volumes/external?plugin_id=ogee'"))
    same(sorted(one["CapacityBytes"] // MIB for one in listed["Volumes"]), [64, 64, 96])
    for name in "data", "restored", "cloned":
        run(f"nomad volume delete -type csi {name}")
        assert not succeeds(f"ogee volume show k8s/{name}")
    run(f"nomad volume snapshot delete ogee {snapshot['ID']}")
    same(ogee("snapshot ls"), [])
