"""A mounted volume outlives the plugin's container and its image.

runc starts the chart's containers on one node, without Kubernetes.
"""
import json
import os
from pathlib import Path

import yaml

from csi.control_plane import CHART
from csi.nodes import EXT4, IMAGE, TUNABLES, Node, Plugin, by_id, join, same
from harness import MIB
from harness.cluster import mds
from harness.commands import run
from harness.daemons import Daemon
from harness.waiting import say, wait_for

STAGING = "/var/lib/kubelet/staged"


def write_bundle(node, image, pod, container):
    """What a runtime makes of a privileged container with the host's network and processes."""
    config = json.loads(Path(image, "config.json").read_text())
    root = Path(image, "rootfs").absolute()
    config["root"] = {"path": str(root)}
    del config["hostname"]
    process = config["process"]
    words = container.get("command", process["args"]) + container.get("args", [])
    rights = [f"CAP_{name.upper()}" for name in run("setpriv --list-caps").split()]
    process.update(terminal=False, args=[word.replace("$(OGEE_MDS)", mds()) for word in words],
                   capabilities=dict.fromkeys(["bounding", "effective", "permitted"], rights))
    process["env"].append(f"GLIBC_TUNABLES={TUNABLES}")
    config["linux"] = {"namespaces": [{"type": "mount"}, {"type": "ipc"}],
                       "resources": {"devices": [{"allow": True, "access": "rwm"}]},
                       "rootfsPropagation": "rshared"}
    kinds = {"/proc": "proc", "/sys": "sysfs", "/dev": "tmpfs", "/tmp": "tmpfs"}
    mounts = {path: {"type": kind, "source": kind} for path, kind in kinds.items()}
    sources = {volume["name"]: volume["hostPath"]["path"] for volume in pod["volumes"]}
    node.run(f"mkdir -p {' '.join(sources.values())}")
    for mount in container["volumeMounts"]:
        options = ["rbind", "rshared" if "mountPropagation" in mount else "rprivate"]
        mounts[mount["mountPath"]] = {"source": sources[mount["name"]], "options": options}
        # The node cannot write to the image.
        os.makedirs(f"{root}{mount['mountPath']}", exist_ok=True)
    config["mounts"] = [{"destination": path, **mount} for path, mount in mounts.items()]
    bundle = root.with_name(container["name"])
    bundle.mkdir()
    Path(bundle, "config.json").write_text(json.dumps(config))
    return f"runc run --no-new-keyring --bundle {bundle} {container['name']}"


def start_pod(node, image):
    """Returns the command of its init container."""
    run(f"umoci unpack --image oci:$(umoci ls --layout oci) {image}")
    rendered = yaml.safe_load(run(f"helm template {CHART} --show-only templates/node.yaml"))
    pod = rendered["spec"]["template"]["spec"]
    install = write_bundle(node, image, pod, pod["initContainers"][1])
    plugin = pod["containers"][0]
    start = write_bundle(node, image, pod, plugin)
    node.run(install)
    node.start("plugin", start)
    node.connect_to_plugin()
    node.run(f"runc exec ogee {' '.join(plugin['livenessProbe']['exec']['command'])}")
    return install


def test_a_mounted_volume_outlives_the_image():
    run(f"mkdir oci; tar -xf '{IMAGE}' -C oci; cp $(command -v runc) bin")
    operator = join("operator", "controller", "--tenant k8s")
    Daemon("logs/controller", f"ogee daemon csi controller --csi-endpoint csi.sock --tls-dir {operator}")
    controller = Plugin("unix:csi.sock")
    node = Node(1, "2000M")
    node.run(f"""mount -t cgroup2 groups /sys/fs/cgroup; mount --make-rshared /
        mount -o remount,noexec /var/lib
        mkdir /var/lib/ogee-csi {STAGING}; cp -r {node.certificate} /var/lib/ogee-csi/tls""")
    start_pod(node, "old")
    same(node.run("stat -c %a /run/ogee/nbd"), "700")

    say("an encrypted volume is mounted")
    secrets = {"team": "ab" * 32}
    volume = controller.CreateVolume(name="v", range={"min": 32 * MIB}, capabilities=[EXT4],
                                     parameters={"encryptionKey": "team"}, secrets=secrets).volume.id
    controller.ControllerPublishVolume(volume=volume, node=node.name, capability=EXT4)
    node.plugin.NodeStageVolume(volume=volume, staging=STAGING, capability=EXT4, secrets=secrets)

    def write_with_a_new_server(word):
        [mapping] = node.mappings()
        assert "kubelet" not in node.run(f"cat /proc/{mapping['server_pid']}/mountinfo")
        node.run(f"kill -KILL {mapping['server_pid']}")
        wait_for("a new server", pause=1, poll=lambda: node.mappings()[0]["server_pid"]
                 not in (None, mapping["server_pid"]))
        node.run(f"echo {word} >>{STAGING}/mounted/log; sync {STAGING}/mounted/log")

    say("the container and its image go away")
    node.run("runc kill --all ogee KILL")
    wait_for("the container ends", lambda: not node.run("runc list --quiet"), pause=1)
    run("rm -r old")
    write_with_a_new_server("alone")

    say("later pods keep the mapping's program until they have unmapped it")
    install = start_pod(node, "new")
    first_copy = node.run("ls -dtr /var/lib/ogee-csi/programs/copy.*").split()[0]
    node.run(install)
    write_with_a_new_server("upgraded")
    node.plugin.NodeUnstageVolume(volume=volume, path=STAGING)
    same(node.mappings(), [])
    node.run(f"test -e {first_copy}; {install}; test ! -e {first_copy}")
    run(f"""umask 077; mkdir keys; echo {secrets['team']} >keys/team.key
        ogee image export {by_id(volume)} v.raw --key-dir keys; e2fsck -fn v.raw""")
    same(run("debugfs -R 'cat log' v.raw").split(), ["alone", "upgraded"])
