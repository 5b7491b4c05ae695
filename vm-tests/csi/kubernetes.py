#!/usr/bin/python3 -B
"""The manifests on Kubernetes, with two nodes that have kernels of their own:  kubernetes.py OGEE

No package has the sidecars, so this file makes their calls. No base image is at hand either, so
containers get the host's /usr.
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

from harness import MIB, ROOT
from harness.cluster import mds
from harness.commands import run, succeeds
from harness.daemons import Daemon
from harness.waiting import say, wait_for
from nodes import BLOCK, EXT4, HERE, Node, Plugin, by_id, join, main, same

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


def get(what):
    return json.loads(run(f"kubectl get -o json {what}"))


def apply(*objects):
    run("kubectl apply -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def patch(what, change):
    run(f"kubectl patch {what} --type merge -p '{json.dumps(change)}'")


def resource(kind, name, **spec):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def start_control_plane():
    run("""
        openssl genrsa -out accounts.key
        echo test,admin,1,system:masters >tokens
        kubectl config set-cluster c --server https://127.0.0.1:6443 --insecure-skip-tls-verify
        kubectl config set-credentials u --token test
        kubectl config set-context c --cluster c --user u
        kubectl config use-context c""")
    Daemon("logs/etcd", "etcd --data-dir /dev/shm/etcd")
    Daemon("logs/apiserver", "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs "
           "--bind-address 127.0.0.1 --advertise-address 192.0.2.1 --token-auth-file tokens "
           "--service-account-key-file accounts.key --service-account-issuer test "
           "--service-account-signing-key-file accounts.key --allow-privileged "
           "--service-cluster-ip-range 198.51.100.0/24 --disable-admission-plugins ServiceAccount "
           "--kubelet-preferred-address-types InternalIP")
    wait_for("the API server", lambda: succeeds("kubectl get --raw /readyz"), pause=2)
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    Daemon("logs/manager", f"kube-controller-manager {common} --flex-volume-plugin-dir flex")
    Daemon("logs/scheduler", f"kube-scheduler {common}")


def make_images():
    run(f"""
        mkdir -p layer/opt/ogee layer/tmp image
        ln -s usr/bin usr/sbin usr/lib usr/lib64 layer
        ln -s /usr/local/bin/ogee layer/opt/ogee
        cp '{ROOT}/integrations/csi/deploy/ogee-on-host' layer/opt/ogee
        cp --parents /etc/mke2fs.conf layer
        echo 'int pause(); int main() {{ pause(); }}' | cc -static -x c -o layer/pause -
        tar -cf image/layer.tar -C layer .""")
    layer = hashlib.sha256(Path("image/layer.tar").read_bytes()).hexdigest()
    environment = ["PATH=/usr/local/bin:/usr/sbin:/usr/bin",
                   "GLIBC_TUNABLES=glibc.cpu.hwcaps=-AVX512F,-AVX512VL"]
    images = {"test.example/shell:1": "/pause", "test.example/ogee:1": "/opt/ogee/ogee"}
    manifest = []
    for number, (name, program) in enumerate(images.items()):
        Path(f"image/{number}.json").write_text(json.dumps({
            "architecture": "amd64", "os": "linux",
            "config": {"Entrypoint": [program], "Env": environment},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer}"]}}))
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": ["layer.tar"]})
    Path("image/manifest.json").write_text(json.dumps(manifest))
    run("cd image && tar -cf ../images.tar *")


def adapt(pod, image):
    """Keeps a pod's first container, and gives it the host's programs and network."""
    del pod["containers"][1:]
    pod["hostNetwork"] = True
    pod["volumes"].append({"name": "usr", "hostPath": {"path": "/usr"}})
    pod["containers"][0]["volumeMounts"].append({"name": "usr", "mountPath": "/usr"})
    pod["containers"][0]["image"] = f"test.example/{image}:1"


def install():
    run("kubectl create namespace ogee-csi")
    run(f"kubectl apply --dry-run=server -k '{ROOT}/integrations/csi/deploy'")
    objects = list(yaml.safe_load_all(run(f"kubectl kustomize '{ROOT}/integrations/csi/deploy'")))
    for one in objects:
        if one["kind"] == "ConfigMap":
            one["data"]["OGEE_MDS"] = mds()
        if one["kind"] == "DaemonSet":
            adapt(one["spec"]["template"]["spec"], "ogee")
    apply(*objects)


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


def provision(controller, name, mode, capability, key=None):
    encryption, csi = {}, {"driver": "csi.ogee"}
    if key:
        Path("team.key").write_text(f"{key}\n")
        run("kubectl -n ogee-csi create secret generic keys --from-file=team=team.key")
        encryption = {"parameters": {"encryptionKey": "team"}, "secrets": {"team": key}}
        csi["nodeStageSecretRef"] = {"name": "keys", "namespace": "ogee-csi"}
    made = controller.CreateVolume(name=name, range={"min": 32 * MIB}, capabilities=[capability],
                                   **encryption)
    common = {"accessModes": ["ReadWriteOnce"], "storageClassName": "ogee", "volumeMode": mode}
    size = {"storage": "32Mi"}
    apply(resource("PersistentVolume", name, capacity=size, **common,
                   mountOptions=get("storageclass/ogee")["mountOptions"],
                   csi={**csi, "volumeHandle": made.volume.id}),
          resource("PersistentVolumeClaim", name, volumeName=name, **common,
                   resources={"requests": size}))
    return made.volume.id


class Writer:
    """A pod with both volumes. It must find all that the pod `after` has reported."""

    def __init__(self, name, node, after=None):
        self.node = node
        self.report = f"/run/{name}"
        container = {
            "name": "writer", "command": ["sh", "-ec", WRITER],
            "volumeMounts": [{"name": "files", "mountPath": "/data"},
                             {"name": "report", "mountPath": "/report"}],
            "volumeDevices": [{"name": "raw", "devicePath": "/dev/volume"}]}
        volumes = [{"name": n, "persistentVolumeClaim": {"claimName": n}} for n in ("files", "raw")]
        volumes.append({"name": "report", "hostPath": {"path": self.report}})
        pod = resource("Pod", name, containers=[container], volumes=volumes, restartPolicy="Never",
                       nodeSelector={"kubernetes.io/hostname": node.name})
        adapt(pod["spec"], "shell")
        node.run(f"mkdir {self.report}; echo 0 >{self.report}/written")
        apply(pod)
        self.goes_on()
        if after:
            in_file, in_device = map(int, node.run(f"cat {self.report}/found").split())
            assert after.written() <= in_device <= in_file <= after.written() + 1

    def written(self):
        return int(self.node.run(f"tail -n 1 {self.report}/written"))

    def goes_on(self):
        before = self.written()
        wait_for("the pod writes", lambda: self.written() > before + 1, pause=2)


def capacity_seen_by_kubelet(node):
    pods = json.loads(run(f"kubectl get --raw /api/v1/nodes/{node.name}/proxy/stats/summary"))
    volumes = [one for pod in pods["pods"] for one in pod.get("volume", [])]
    return sum(one["capacityBytes"] for one in volumes if one["name"] == "files")


def scenario(n1, n2):
    say("the manifests start the plugins")
    wait_for("the nodes", lambda: succeeds("kubectl get node n1 n2"), pause=2)
    run("kubectl label node n1 csi.ogee/controller=true")
    install()
    registrar = start_registrar()
    for node in n1, n2:
        node.connect_to_plugin()
        node.start("registrar", "socat UNIX-LISTEN:/var/lib/kubelet/plugins_registry/ogee,fork "
                   "TCP:127.0.0.1:3")
        wait_for("the registration",
                 lambda: get(f"csinode/{node.name}")["spec"]["drivers"], pause=2)
    find = "ls /var/lib/kubelet/pods/*/volumes/*/socket/csi.sock"
    wait_for("the controller", lambda: n1.succeeds(find), pause=2)
    n1.run(f"ln -s $({find}) /run/controller")
    n1.start("forward", "socat TCP-LISTEN:3,fork UNIX:/run/controller")
    controller = Plugin(f"{n1.address}:3")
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
    controller.ControllerExpandVolume(volume=files, range={"min": 96 * MIB})
    patch("pvc/files --subresource status", {"status": {
        "allocatedResources": size, "allocatedResourceStatuses": {"storage": "NodeResizePending"}}})
    patch("pv/files", {"spec": {"capacity": size}})
    wait_for("the claim's size", lambda: get("pvc/files")["status"]["capacity"] == size, pause=2)
    wait_for("the statistics", lambda: capacity_seen_by_kubelet(n1) > 80 * MIB, pause=3)

    say("the plugin's pod goes away, and the mappings stay")
    before = n1.mappings()
    selector = lambda value: {"spec": {"template": {"spec": {"nodeSelector": {"off": value}}}}}
    patch("-n ogee-csi daemonset/node", selector("yes"))
    wait_for("the plugins end",
             lambda: not get("-n ogee-csi pod -l app=ogee-csi-node")["items"], pause=2)
    first.goes_on()
    patch("-n ogee-csi daemonset/node", selector(None))
    for node in n1, n2:
        node.connect_to_plugin()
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
    run(f"ogee export {by_id(files)} files.raw && e2fsck -fn files.raw")
    same(run("debugfs -R 'cat log' files.raw").split()[:third.written()],
         [str(n + 1) for n in range(third.written())])
    for volume in files, raw:
        controller.DeleteVolume(id=volume)
    registrar.stop(None)


def test():
    os.environ["KUBECONFIG"] = os.path.abspath("kubeconfig")
    join("operator", "controller", "--tenant k8s")
    make_images()
    start_control_plane()
    run(f"cp '{HERE}/node-kubelet' bin")
    nodes = [Node(number, "1500M") for number in (1, 2)]
    for node in nodes:
        node.start("kubelet", f"node-kubelet '{os.environ['PATH']}'")
    try:
        scenario(*nodes)
    finally:
        succeeds("kubectl get events,pods -A >logs/events.log")


main(test)
