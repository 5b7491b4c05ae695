"""The chart on Kubernetes, with two nodes that have kernels of their own.

No package has the sidecars, so this file makes their calls, and takes no snapshots. To run the real
ones in the chart's pods, let OGEE_CSI_SIDECARS name a folder with:

- the five programs, statically linked, and named like their images in values.yaml;
- snapshot-controller, and its resource definitions in crds/.
"""
import hashlib
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import yaml

from csi.control_plane import API, CHART, apply, create_secret, get, resource, start_api_server
from csi.nodes import BLOCK, EXT4, HERE, IMAGE, TUNABLES, Node, Plugin, by_id, same
from harness import MIB, ROOT
from harness.cli import ogee
from harness.commands import run, succeeds
from harness.daemons import Daemon
from harness.waiting import say, wait_for

SIDECARS = os.environ.get("OGEE_CSI_SIDECARS")
# Appends the next number to a file and to a device, and then reports it.
WRITER = """
trap exit TERM
touch /data/log
n=$(wc -l </data/log)
seq $n | cmp - /data/log
echo $n $(head -c 4096 /dev/volume | tr -d '\\0') >/report/found
while :; do
    n=$((n + 1))
    echo $n | dd of=/data/log oflag=append conv=notrunc,fsync status=none
    echo $n | dd of=/dev/volume bs=4k oflag=direct conv=sync status=none
    echo $n >>/report/written
    sleep 1
done"""


def patch(what, change):
    run(f"kubectl patch {what} --type merge -p '{json.dumps(change)}'")


def start_control_plane():
    start_api_server()
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    Daemon("logs/manager", f"kube-controller-manager {common} --flex-volume-plugin-dir flex "
           "--root-ca-file certs/apiserver.crt")
    Daemon("logs/scheduler", f"kube-scheduler {common}")
    if SIDECARS:
        run(f"""kubectl create -f '{SIDECARS}/crds'
            kubectl wait --for condition=established crd --all""")
        Daemon("logs/snapshots", [f"{SIDECARS}/snapshot-controller", "--kubeconfig=kubeconfig",
                                  "--feature-gates=CSIVolumeGroupSnapshot=true"])


def pack_image(program, name):
    """Makes an image of one program, which the nodes import."""
    program = Path(program).absolute()
    run(f"mkdir image; tar -chf image/layer.tar -C '{program.parent}' {program.name}")
    layer = hashlib.sha256(Path("image/layer.tar").read_bytes()).hexdigest()
    Path("image/config.json").write_text(json.dumps({
        "architecture": "amd64", "os": "linux", "config": {"Entrypoint": [f"/{program.name}"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer}"]}}))
    Path("image/manifest.json").write_text(json.dumps([
        {"Config": "config.json", "RepoTags": [f"test.example/{name}"], "Layers": ["layer.tar"]}]))
    run(f"(cd image && tar -cf ../{program.name}.tar *); rm -r image")


def pack_images():
    run("echo 'int pause(); int main() { pause(); }' | cc -static -x c -o pause -")
    pack_image("pause", "pause:1")
    if SIDECARS:
        values = yaml.safe_load((ROOT / "packaging/helm/ogee/values.yaml").read_text())["sidecars"]
        for sidecar in "provisioner", "attacher", "resizer", "snapshotter", "registrar":
            name = values[sidecar]
            pack_image(Path(SIDECARS, Path(name).name.split(":")[0]), name)


def image_name():
    [image] = json.loads(run("tar -xOf ogee.tar index.json"))["manifests"]
    return image["annotations"]["org.opencontainers.image.ref.name"]


def adapt(pod):
    """Fits a pod to nodes without a network for pods, and perhaps without sidecars."""
    if not SIDECARS:
        del pod["containers"][1:]
    pod["hostNetwork"] = True
    for container in pod["containers"][:1] + pod.get("initContainers", []):
        container["image"] = image_name()
    variables = [{"name": n, "value": v} for n, v in (API | {"GLIBC_TUNABLES": TUNABLES}).items()]
    for container in pod["containers"] + pod.get("initContainers", []):
        container.setdefault("env", []).extend(variables)


def install():
    """No pod starts before it is adapted."""
    snapshots = "--set snapshots.enabled=true,snapshots.groups=true" if SIDECARS else ""
    run(f"helm install ogee {CHART} --set controller.replicas=0,node.nodeSelector.not=yet "
        + snapshots)
    node = get("-n ogee-csi daemonset/ogee-node")["spec"]
    adapt(node["template"]["spec"])
    node["template"]["spec"]["nodeSelector"]["not"] = None
    patch("-n ogee-csi daemonset/ogee-node", {"spec": node})
    controller = get("-n ogee-csi deployment/ogee-controller")["spec"]
    adapt(controller["template"]["spec"])
    controller["template"]["spec"]["nodeSelector"]["kubernetes.io/hostname"] = "n1"
    patch("-n ogee-csi deployment/ogee-controller", {"spec": controller | {"replicas": 1}})


def start_plugins(n1, n2):
    install()
    for node in n1, n2:
        node.connect_to_plugin()
    find = "ls /var/lib/kubelet/pods/*/volumes/*/socket/csi.sock"
    wait_for("the controller", lambda: n1.succeeds(find), pause=2)
    n1.run(f"ln -sf $({find}) /run/controller")


def check_plugins():
    """No container has ended, and no sidecar has lacked a right."""
    for pod in get("-n ogee-csi pod")["items"]:
        for container in pod["status"]["containerStatuses"]:
            same((container["name"], container["restartCount"]), (container["name"], 0))
        log = run(f"kubectl -n ogee-csi logs --all-containers {pod['metadata']['name']}")
        same([line for line in log.splitlines() if "forbidden" in line], [])


def start_registrar():
    fields = [b"CSIPlugin", b"csi.ogee", b"/var/lib/kubelet/plugins/csi.ogee/csi.sock", b"1.0.0"]
    info = b"".join(bytes([n << 3 | 2, len(text)]) + text for n, text in enumerate(fields, 1))
    calls = {"GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
             "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b"")}
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", calls)
    server = grpc.server(ThreadPoolExecutor(1), [service])
    server.add_insecure_port("127.0.0.1:3")
    server.start()
    return server


def attacher(controller):
    """Follows the VolumeAttachments that Kubernetes makes."""
    while True:
        for one in get("volumeattachments")["items"]:
            name = f"volumeattachment/{one['metadata']['name']}"
            is_deleted = "deletionTimestamp" in one["metadata"]
            if one["status"]["attached"] and not is_deleted:
                continue
            volume = get(f"pv/{one['spec']['source']['persistentVolumeName']}")["spec"]
            [driver] = get(f"csinode/{one['spec']['nodeName']}")["spec"]["drivers"]
            fields = {"volume": volume["csi"]["volumeHandle"], "node": driver["nodeID"]}
            if is_deleted:
                controller.ControllerUnpublishVolume(**fields)
                patch(name, {"metadata": {"finalizers": None}})
            else:
                patch(name, {"metadata": {"finalizers": ["test.example/attacher"]}})
                capability = BLOCK if volume["volumeMode"] == "Block" else EXT4
                controller.ControllerPublishVolume(capability=capability, **fields)
                patch(f"{name} --subresource status", {"status": {"attached": True}})
        time.sleep(2)


def claim(name, kind, mode, size, **more):
    """Returns the handle of its volume."""
    apply(resource("PersistentVolumeClaim", name, storageClassName=kind, volumeMode=mode, **more,
                   accessModes=["ReadWriteOnce"], resources={"requests": {"storage": size}}))
    bound = wait_for("a volume", lambda: get(f"pvc/{name}")["spec"].get("volumeName"), pause=2)
    return get(f"pv/{bound}")["spec"]["csi"]["volumeHandle"]


def provision(controller, name, mode, capability, key=None):
    """Makes a class and a claim of this name, and returns the handle of its volume."""
    kind = get("storageclass/ogee") | {"metadata": {"name": name}}
    encryption, csi = {}, {"driver": "csi.ogee"}
    if key:
        Path("team.key").write_text(f"{key}\n")
        run("kubectl -n ogee-csi create secret generic keys --from-file=team=team.key")
        encryption = {"parameters": {"encryptionKey": "team"}, "secrets": {"team": key}}
        secret = csi["nodeStageSecretRef"] = {"name": "keys", "namespace": "ogee-csi"}
        kind["parameters"] |= encryption["parameters"] | {
            f"csi.storage.k8s.io/{user}-secret-{field}": secret[field]
            for user in ("provisioner", "node-stage") for field in secret}
    if not SIDECARS:
        made = controller.CreateVolume(name=name, range={"min": 32 * MIB},
                                       capabilities=[capability], **encryption)
        apply(resource("PersistentVolume", name, storageClassName=name, volumeMode=mode,
                       accessModes=["ReadWriteOnce"], capacity={"storage": "32Mi"},
                       mountOptions=kind["mountOptions"],
                       csi={**csi, "volumeHandle": made.volume.id}))
    apply(kind)
    return claim(name, name, mode, "32Mi")


class Writer:
    """A pod with both volumes. It must find all that the pod `after` has reported."""

    def __init__(self, name, node, after=None, claims="{}"):
        self.node = node
        self.report = f"/run/{name}"
        container = {
            "name": "writer", "command": ["sh", "-ec", WRITER],
            "volumeMounts": [{"name": "files", "mountPath": "/data"},
                             {"name": "report", "mountPath": "/report"}],
            "volumeDevices": [{"name": "raw", "devicePath": "/dev/volume"}]}
        volumes = [{"name": n, "persistentVolumeClaim": {"claimName": claims.format(n)}}
                   for n in ("files", "raw")]
        volumes.append({"name": "report", "hostPath": {"path": self.report}})
        pod = resource("Pod", name, containers=[container], volumes=volumes, restartPolicy="Never",
                       nodeSelector={"kubernetes.io/hostname": node.name})
        adapt(pod["spec"])
        node.run(f"mkdir {self.report}; echo 0 >{self.report}/written")
        apply(pod)
        self.goes_on()
        if after:
            in_file, in_device = self.found()
            assert after.written() <= in_device <= in_file <= after.written() + 1

    def found(self):
        """The last numbers in the file and on the device, when the pod started."""
        return map(int, self.node.run(f"cat {self.report}/found").split())

    def written(self):
        return int(self.node.run(f"tail -n 1 {self.report}/written"))

    def goes_on(self):
        before = self.written()
        wait_for("the pod writes", lambda: self.written() > before + 1, pause=2)


def capacity_seen_by_kubelet(node):
    pods = json.loads(run(f"kubectl get --raw /api/v1/nodes/{node.name}/proxy/stats/summary"))
    volumes = [one for pod in pods["pods"] for one in pod.get("volume", [])]
    return sum(one["capacityBytes"] for one in volumes if one["name"] == "files")


def check_log(handle, count, was_mounted=False):
    """The volume's file system is sound, and its log has at least so many numbers."""
    run(f"rm -f files.raw; ogee image export {by_id(handle)} files.raw")
    if was_mounted:
        run("e2fsck -p -E journal_only files.raw")
    run("e2fsck -fn files.raw")
    same(run("debugfs -R 'cat log' files.raw").split()[:count], [str(n + 1) for n in range(count)])


def take_snapshot(kind, name, api, **spec):
    apply(resource(kind, name, **spec) | {"apiVersion": api})
    wait_for(f"the {kind}", lambda: get(f"{kind}/{name}").get("status", {}).get("readyToUse"),
             pause=2)


def copies(writer, node):
    def from_snapshot(name):
        return {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": name}

    say("a snapshot is restored, and a claim is cloned")
    before = writer.written()
    take_snapshot("VolumeSnapshot", "one", "snapshot.storage.k8s.io/v1",
                  volumeSnapshotClassName="ogee", source={"persistentVolumeClaimName": "files"})
    sources = {"restored": from_snapshot("one"),
               "clone": {"kind": "PersistentVolumeClaim", "name": "files"}}
    for name, source in sources.items():
        copy = claim(name, "files", "Filesystem", "96Mi", dataSource=source)
        check_log(copy, before, was_mounted=True)
    run("kubectl delete volumesnapshot/one pvc/restored pvc/clone")

    say("a group snapshot holds one moment of both volumes")
    run("kubectl label pvc files raw app=writer")
    before = writer.written()
    take_snapshot("VolumeGroupSnapshot", "both", "groupsnapshot.storage.k8s.io/v1beta1",
                  volumeGroupSnapshotClassName="ogee",
                  source={"selector": {"matchLabels": {"app": "writer"}}})
    members = {one["spec"]["source"]["persistentVolumeClaimName"]: one["metadata"]["name"]
               for one in get("volumesnapshots")["items"]}
    for name, mode, size in ("files", "Filesystem", "96Mi"), ("raw", "Block", "32Mi"):
        claim(f"{name}-copy", name, mode, size, dataSource=from_snapshot(members[name]))
    run("kubectl delete volumegroupsnapshot both")
    in_file, in_device = Writer("copy", node, claims="{}-copy").found()
    assert before <= in_device <= in_file <= in_device + 1
    run("kubectl delete pod/copy pvc/files-copy pvc/raw-copy")
    wait_for("the copies are deleted", lambda: len(get("pv")["items"]) == 2, pause=2)
    wait_for("the snapshots are deleted", lambda: not ogee("snapshot ls"), pause=2)


def scenario(n1, n2):
    say("the chart starts the plugins, and the nodes enroll")
    wait_for("the nodes", lambda: succeeds("kubectl get node n1 n2"), pause=2)
    create_secret()
    n1.start("forward", "socat TCP-LISTEN:3,fork UNIX:/run/controller")
    start_plugins(n1, n2)
    registrar = start_registrar()
    for node in n1, n2:
        if not SIDECARS:
            node.start("registrar", "socat UNIX-LISTEN:/var/lib/kubelet/plugins_registry/ogee,fork "
                       "TCP:127.0.0.1:3")
        wait_for("the registration",
                 lambda: get(f"csinode/{node.name}")["spec"]["drivers"], pause=2)
    controller = Plugin(f"{n1.address}:3")
    if not SIDECARS:
        threading.Thread(target=attacher, args=[controller], daemon=True).start()

    say("a pod writes to a file system and to an encrypted device")
    files = provision(controller, "files", "Filesystem", EXT4)
    raw = provision(controller, "raw", "Block", BLOCK, key="ab" * 32)
    first = Writer("first", n1)

    say("a read-only mount is read-only outside the plugin's container too")
    staging = n1.run("ls -d /var/lib/kubelet/plugins/kubernetes.io/csi/csi.ogee/*/globalmount")
    reader = {"volume": files, "path": "/var/lib/kubelet/reader"}
    n1.plugin.NodePublishVolume(staging=staging, capability=EXT4, read_only=True, **reader)
    same(n1.run(f"findmnt -no VFS-OPTIONS {reader['path']}"), "ro,relatime")
    n1.plugin.NodeUnpublishVolume(**reader)

    say("the file system grows")
    size = {"storage": "96Mi"}
    patch("pvc/files", {"spec": {"resources": {"requests": size}}})
    if not SIDECARS:
        controller.ControllerExpandVolume(volume=files, range={"min": 96 * MIB})
        pending = {"storage": "NodeResizePending"}
        patch("pvc/files --subresource status",
              {"status": {"allocatedResources": size, "allocatedResourceStatuses": pending}})
        patch("pv/files", {"spec": {"capacity": size}})
    wait_for("the claim's size", lambda: get("pvc/files")["status"]["capacity"] == size, pause=2)
    wait_for("the statistics", lambda: capacity_seen_by_kubelet(n1) > 80 * MIB, pause=3)

    if SIDECARS:
        copies(first, n2)
    check_plugins()

    say("the chart is uninstalled, and the mappings stay")
    before = n1.mappings()
    run("helm uninstall -n ogee-csi ogee")
    wait_for("the plugins end", lambda: not get("-n ogee-csi pod")["items"], pause=2)
    first.goes_on()
    start_plugins(n1, n2)
    same(n1.mappings(), before)

    say("the pod moves")
    run("kubectl delete pod first")
    second = Writer("second", n2, after=first)
    same(n1.mappings(), [])

    say("its node is cut off, and the pod moves back")
    n2.cut_off()
    run("kubectl taint node n2 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
    third = Writer("third", n1, after=second)
    last = second.written()

    say("that node returns, writes nothing and cleans up")
    n2.reconnect()
    wait_for("no mount is left", lambda: "/nbd1" not in n2.run("cat /proc/self/mountinfo"), pause=2)
    wait_for("no mapping is left", lambda: not n2.mappings(), pause=2)
    wait_for("no key is left", lambda: not n2.run("ls /run/ogee-csi-keys"), pause=2)
    same(second.written(), last)
    third.goes_on()
    run("kubectl delete pod third")
    wait_for("the volumes are free", lambda: not get("volumeattachments")["items"], pause=2)
    check_log(files, third.written())
    if SIDECARS:
        run("kubectl delete pvc files raw")
    else:
        for volume in files, raw:
            controller.DeleteVolume(id=volume)
    wait_for("the volumes are deleted", lambda: not controller.ListVolumes().entries, pause=2)
    registrar.stop(None)


def test_a_pod_keeps_its_data_on_kubernetes():
    os.symlink(IMAGE, "ogee.tar")
    pack_images()
    start_control_plane()
    run(f"cp '{HERE}/node-kubelet' bin")
    nodes = [Node(number, "2800M", enrolls=True) for number in (1, 2)]
    for node in nodes:
        node.start("kubelet", f"node-kubelet '{os.environ['PATH']}'")
    try:
        scenario(*nodes)
    finally:
        succeeds("kubectl get events,pods -A >logs/events.log")
