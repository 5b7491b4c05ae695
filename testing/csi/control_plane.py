"""A real API server with role-based access, and the chart as the guide installs it."""
import json
import os

from harness import ROOT
from harness.commands import run, succeeds
from harness.daemons import Daemon
from harness.waiting import wait_for

CHART = f"'{ROOT}/packaging/helm/ogee' -n ogee-csi --set sidecars.registry=test.example"
API = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "6443"}


def get(what):
    return json.loads(run(f"kubectl get -o json {what}"))


def apply(*objects):
    run("kubectl apply -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def resource(kind, name, **spec):
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def write_kubeconfig():
    with open("kubeconfig", "w") as file:
        server = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
        json.dump({"clusters": [{"name": "c", "cluster": server}],
                   "users": [{"name": "u", "user": {"token": "test"}}],
                   "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
                   "current-context": "c"}, file)


def start_api_server():
    os.environ["KUBECONFIG"] = os.path.abspath("kubeconfig")
    write_kubeconfig()
    run("openssl genrsa -out accounts.key; echo test,admin,1,system:masters >tokens")
    Daemon("logs/etcd", "etcd --data-dir /dev/shm/etcd")
    Daemon("logs/apiserver", "kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certs "
           "--bind-address 127.0.0.1 --advertise-address 192.0.2.1 --token-auth-file tokens "
           "--service-account-key-file accounts.key --service-account-issuer test "
           "--service-account-signing-key-file accounts.key --allow-privileged "
           "--service-cluster-ip-range 198.51.100.0/24 --authorization-mode RBAC "
           "--kubelet-preferred-address-types InternalIP")
    wait_for("the API server", lambda: succeeds("kubectl get --raw /readyz"), pause=2)


def create_secret():
    run("""kubectl create namespace ogee-csi
        kubectl label namespace ogee-csi pod-security.kubernetes.io/enforce=privileged
        ogee daemon csi secret prod --tenant k8s | kubectl -n ogee-csi create -f -""")
