"""Nodes with real kernels, and a CSI client."""
import importlib
import json
import os
import signal
import socket
import subprocess
from pathlib import Path

import grpc

from harness import TIMEOUT_SECONDS
from harness.cli import ogee
from harness.commands import run
from harness.daemons import Daemon
from harness.waiting import listens, wait_for

HERE = Path(__file__).resolve().parent
# The archive of the OCI image, which platforms.sh provides.
IMAGE = os.environ.get("OGEE_IMAGE")
# For containers; node-init says why.
TUNABLES = "glibc.cpu.hwcaps=-AVX512F,-AVX512VL"
EXT4 = {"mount": {"fs_type": "ext4", "flags": ["noatime"]}, "mode": {"code": 1}}
XFS = {"mount": {"fs_type": "xfs"}, "mode": {"code": 1}}
BLOCK = {"block": {}, "mode": {"code": 1}}
MIGRATING = {"block": {}, "mode": {"code": 5}}


def same(found, wanted):
    assert found == wanted, f"found {found!r}, wanted {wanted!r}"


def by_id(handle):
    """What `ogee` calls the volume with this handle."""
    return "disk:" + handle


def join(role, name, options=""):
    token = ogee(f"access invite {role} {name} {options}")["token"]
    return ogee(f"access join {token} --out tls/{name}")["dir"]


class Plugin:
    """Each CSI call is a method that takes the fields of csi.proto."""

    def __init__(self, address):
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        self.channel = grpc.insecure_channel(address, options)

    def __getattr__(self, name):
        wire = importlib.import_module("csi_pb2")
        services = wire.DESCRIPTOR.services_by_name.values()
        [method] = [method for one in services for method in one.methods if method.name == name]
        request = getattr(wire, method.input_type.name)
        call = self.channel.unary_unary(
            f"/{method.containing_service.full_name}/{name}",
            request.SerializeToString, getattr(wire, method.output_type.name).FromString)
        return lambda timeout=TIMEOUT_SECONDS, **fields: call(
            request(**fields), timeout=timeout, wait_for_ready=True)


def refused(code, call, *arguments, **fields):
    """Requires this error, and returns its message."""
    try:
        call(*arguments, **fields)
    except grpc.RpcError as error:
        assert error.code().name == code, f"wanted {code}: {error}"
        return error.details()
    raise AssertionError(f"wanted {code} for {arguments} {fields}")


class Node:
    """A guest with the kernel's NBD driver and, unless it `enrolls`, a host's certificate."""

    booted = []

    def __init__(self, number, memory, enrolls=False):
        self.name = f"n{number}"
        self.address = f"10.0.{number}.2"
        self.host = f"csi_prod_{self.name}" if enrolls else self.name
        self.certificate = None if enrolls else join("host", self.name)
        self.plugin = None
        tap = self.name
        run(f"ip tuntap add {tap} mode tap && ip address add 10.0.{number}.1/24 dev {tap} && "
            f"ip link set {tap} up && echo 1 >/proc/sys/net/ipv4/conf/{tap}/route_localnet")
        # vm-tests/scripts/uml.sh explains the variables.
        self.kernel = Daemon(
            f"logs/{self.name}",
            "setsid env -u TMPDIR GLIBC_TUNABLES=glibc.pthread.rseq=0 "
            "LD_PRELOAD=$PWD/xstate.so linux.uml "
            f"mem={memory} rootfstype=hostfs ro con=null con0=fd:0,fd:1 eth0=tuntap,{tap} "
            f"uml_dir=$PWD init=$PWD/bin/node-init NUMBER={number} FOLDER=$PWD", subprocess.PIPE)
        wait_for(f"{self.name} boots", lambda: listens((self.address, 1)))
        # Debian 12 and 13 name the folder of a hostfs by different options, so we bind it.
        self.run("mkdir /run/logs /run/outside; mount -t hostfs none /run/outside; "
                 f"mount --bind /run/outside{os.getcwd()}/logs /run/logs; umount /run/outside")
        Node.booted.append(self)

    def connect_to_plugin(self):
        connect = "socat /dev/null UNIX:/var/lib/kubelet/plugins/csi.ogee/csi.sock"
        wait_for("the plugin", lambda: self.succeeds(connect), pause=0.5)
        self.plugin = Plugin(f"{self.address}:2")
        same(self.plugin.NodeGetInfo().id, self.host)

    def attempt(self, script):
        with socket.create_connection((self.address, 1), TIMEOUT_SECONDS) as shell:
            shell.sendall(f"(set -e; {script}\n) </dev/null; echo \" $?\"; exit\n".encode())
            output, _, code = shell.makefile(errors="replace").read().rpartition(" ")
        return int(code), output.strip()

    def succeeds(self, script):
        return self.attempt(script)[0] == 0

    def run(self, script):
        code, output = self.attempt(script)
        assert code == 0, f"{self.name}: {script}: {output}"
        return output

    def start(self, name, command):
        """Returns the process id."""
        return self.run(f"{command} >>/run/logs/{self.name}-{name}.log 2>&1 & echo $!")

    def mappings(self):
        return json.loads(self.run("ogee volume mapped --json"))

    def cut_power(self):
        os.killpg(self.kernel.pid, signal.SIGKILL)
        Node.booted.remove(self)

    def cut_off(self):
        """From Ogee and from Kubernetes. The test still reaches the node."""
        run("nft -f -", f"""table ip {self.name} {{
            chain from_node {{
                type filter hook input priority 0; iif {self.name} ip daddr 127.0.0.1 drop
            }}
            chain to_node {{
                type filter hook output priority 0; oif {self.name} ip saddr 127.0.0.1 drop
            }}
        }}""")

    def reconnect(self):
        run(f"nft delete table ip {self.name}")
