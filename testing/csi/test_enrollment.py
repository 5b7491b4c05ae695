"""Nodes get their certificates through a real API server.

No kubelet runs. The programs run here, with the arguments, tokens and rights of the chart's pods.
"""
import base64
import json
import os
from pathlib import Path

from csi.control_plane import API, CHART, apply, create_secret, get, resource, start_api_server
from csi.nodes import same
from harness.cli import ogee
from harness.commands import capture, run, succeeds
from harness.daemons import Daemon
from harness.waiting import say


def account(folder, name, node=None):
    """Makes the folder that the kubelet of `node` gives to a pod of this service account."""
    bound = ""
    if node:
        pod = resource("Pod", folder, nodeName=node, serviceAccountName=name,
                       containers=[{"name": "none", "image": "none"}])
        pod["metadata"]["namespace"] = "ogee-csi"
        apply(resource("Node", node), pod)
        bound = f"--bound-object-kind Pod --bound-object-name {folder}"
    run(f"""mkdir {folder}; cp certs/apiserver.crt {folder}/ca.crt
        kubectl -n ogee-csi create token {name} {bound} >{folder}/token""")


def start_controller(name):
    """It has nothing but the secret and the config map."""
    account(name, "ogee-controller")
    for file, content in get("-n ogee-csi secret/ogee")["data"].items():
        Path(name, file).write_bytes(base64.b64decode(content))
    pod = get("-n ogee-csi deployment/ogee-controller")["spec"]["template"]["spec"]
    line = " ".join(pod["containers"][0]["args"]).replace("/secret", name)
    return Daemon(f"logs/{name}", f"ogee {line.replace('/csi/', f'{name}/')} --api-account {name}",
                  env=get("-n ogee-csi configmap/ogee")["data"])


def enroll(node, pod=None):
    return f"ogee daemon csi enroll {node} --out {pod or node}/tls --api-account {pod or node}"


def fails(command, text):
    done = capture(command)
    assert done.returncode and text in done.stderr, done
    say(f"  {done.stderr.splitlines()[-1]}")


def is_member(node):
    return succeeds(f"ogee volume ls --tls-dir {node}/tls")


def test_nodes_enroll_and_outsiders_do_not():
    os.environ.update(API)
    start_api_server()
    create_secret()
    run(f"helm lint --strict {CHART} --set snapshots.enabled=true,snapshots.groups=true")
    run(f"helm install ogee {CHART} --set-json storageClass.parameters.bytesPerSecond=200000000")
    same(get("storageclass/ogee")["parameters"]["bytesPerSecond"], "200000000")
    for node in "n1", "n2":
        account(node, "ogee-node", node)

    say("a node waits for a controller, behind more than a page of requests from an outsider")
    waiting = Daemon("logs/n1", enroll("n1"))
    waiting.wait_to_say("waiting for the controller")
    [request] = get("csr")["items"]
    # They claim the node's user, too.
    copies = [request | {"metadata": {"name": f"a copy? {n}"}} for n in range(60)]
    run("kubectl create -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": copies}))
    run("kubectl certificate approve 'a copy? 0'")
    with start_controller("first"), start_controller("second"):
        same(waiting.wait(120), 0)
        same(run(enroll("n2")), "this node is host:csi_prod_n2")
        assert is_member("n1") and is_member("n2")
        same([one["status"]["conditions"][-1]["type"] for one in get("csr")["items"]],
             ["Failed"] * 60 + ["Approved"] * 2)
        run("ogee daemon csi probe --csi-endpoint first/csi.sock")
    fails("ogee daemon csi probe --csi-endpoint first/csi.sock", "probe")

    say("a node that has its certificate needs no controller")
    same(run(enroll("n1")), "this node is host:csi_prod_n1")

    say("a node gets neither the secret nor the name of another")
    start_controller("third")
    fails("kubectl --token $(cat n1/token) -n ogee-csi get secret ogee", "Forbidden")
    account("liar", "ogee-node", "n2")
    fails(enroll("n1", "liar"), "not valid")
    assert "csi_prod_n2" in run("openssl x509 -noout -subject -in liar/tls/cert.pem")
    account("nowhere", "ogee-node")
    fails(enroll("n1", "nowhere"), "only a pod of the node plugin")

    say("a reinstalled node gets its name back, unless it is revoked")
    ogee("access revoke csi_prod_n2")
    assert not is_member("n2")
    run("rm -r n1/tls n2/tls")
    same(run(enroll("n1")), "this node is host:csi_prod_n1")
    fails(enroll("n2"), "is revoked")
    print(run("ogee access ls"))

    say("a node outlives the secret, unless both are revoked")
    run("ogee daemon csi secret prod2 --tenant k8s | kubectl -n ogee-csi replace -f -")
    ogee("access revoke csi_prod")
    assert is_member("n1")
    ogee("access revoke csi_prod --with-invited")
    assert not is_member("n1")
