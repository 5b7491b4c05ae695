"""Starts Ogee, Keystone, Glance and Cinder in the current folder, and calls their APIs.

Ogee has TLS, two pools and two gateways. Cinder is its tenant.
"""

import json
import os
import re
import urllib.error
import urllib.request
from pathlib import Path

from harness import ROOT, TIMEOUT_SECONDS, Failure, cli, cluster
from harness.cli import ogee
from harness.commands import run
from harness.daemons import Daemon
from harness.namespaces import OWN_IP
from harness.waiting import listens, say, wait_for
from openstack import system

KEYSTONE, GLANCE, CINDER = (f"http://{OWN_IP}:{end}" for end in ("5000/v3", "9292", "8776/v3"))
PASSWORD = "trial"


def write(path, text):
    Path(path).write_text(re.sub(r"(?m)^ +", "", text) + "\n")


def common_settings(service):
    return f"""
        [database]
        connection = mysql+pymysql://root@{OWN_IP}/{service}
        [oslo_concurrency]
        lock_path = /tmp
        [keystone_authtoken]
        www_authenticate_uri = {KEYSTONE}
        auth_url = {KEYSTONE}
        memcached_servers = 127.0.0.1:11211
        interface = public
        auth_type = password
        username = admin
        password = {PASSWORD}
        project_name = admin
        user_domain_id = default
        project_domain_id = default
        service_token_roles = admin"""


class Cloud:
    """Its daemons end with the test's namespaces."""

    def __init__(self, library):
        self.inside = system.mount(library)
        self.daemons, self.token = {}, None
        self.start_ogee()
        self.start_databases()
        self.start_keystone()
        self.start_glance()
        self.start_cinder()

    def run(self, *lines):
        for line in lines:
            run(f"{self.inside} {line}")

    def start(self, name, line, port=None):
        daemon = self.daemons[name] = Daemon(name, f"{self.inside} {line}")
        if port:
            wait_for(name, lambda: daemon.check_running() or listens((OWN_IP, port)))

    def kill(self, name):
        """Kills a service and its workers."""
        daemon = self.daemons.pop(name)
        run(f"kill -KILL {daemon.pid} $(pgrep --parent {daemon.pid})")
        daemon.wait()

    def serve(self, service, port):
        # The services would read gunicorn's arguments as their own.
        write(f"{service}_app.py", f"""import sys; del sys.argv[1:]
            from {service}.wsgi.api import application""")
        options = f"--bind {OWN_IP}:{port} --threads 8 --timeout 0 --keep-alive 0"
        self.start(service, f"gunicorn {options} {service}_app", port)

    def configure(self, service, file, text):
        self.run(f"cp -r /usr/local/etc/{service} /etc")
        write(f"system.root/etc/{service}/{file}", text + common_settings(service))

    def start_ogee(self):
        say("starting Ogee")
        cluster.dev_up("cluster", "--copysets", 4)
        mds, here = f"mds = {cluster.mds().split(',')}", os.getcwd()
        os.mkdir("fast")
        write("fast.toml", f"""{mds}
            data_dir = '{here}/fast'
            listen = '127.0.0.1:7100'
            pool = 'fast'
            zone = 'fast'
            host = 'fast'
            tls.dir = '{here}/cluster/tls/storage'""")
        disk = Daemon("fast", cli.command("daemon chunkserver --config fast.toml"))
        wait_for("a disk", lambda: disk.check_running() or len(ogee("disk ls")) == 4)
        ogee("pool create fast --replicas 1 --copysets 2")
        ogee("tenant create cinder")
        token = ogee("access invite operator cinder --tenant cinder")["token"]
        ogee(f"access join {token} --out cinder-tls")
        for name in "gateway1", "gateway2":
            self.start_gateway(name)

    def start_gateway(self, name):
        line = f"daemon host --control {name}.sock --nvme-listen {OWN_IP}:442{name[-1]} --nvme-name {name}"
        self.daemons[name] = Daemon(name, cli.command(line))

    def start_databases(self):
        say("starting MariaDB, RabbitMQ and memcached")
        self.run("mkdir -p /db /run/mysqld")
        self.start("mariadb", "mariadbd --no-defaults --user=root --datadir=/db "
                   "--skip-grant-tables --skip-name-resolve --innodb-flush-log-at-trx-commit=0",
                   3306)
        self.run(*(f"mariadb -e 'create database {name} character set utf8'"
                   for name in ("keystone", "glance", "cinder")))
        write("system.root/etc/rabbitmq/rabbitmq.conf", "loopback_users = none")
        self.start("rabbitmq", "/usr/lib/rabbitmq/bin/rabbitmq-server", 5672)
        self.start("memcached", "memcached -u root", 11211)

    def start_keystone(self):
        say("starting Keystone")
        self.configure("keystone", "keystone.conf", """[identity]
            password_hash_rounds = 4
            [token]
            expiration = 86400
            [cache]
            enabled = true
            backend = dogpile.cache.memcached""")
        self.run("keystone-manage db_sync",
                 "keystone-manage fernet_setup --keystone-user root --keystone-group root",
                 f"keystone-manage bootstrap --bootstrap-password {PASSWORD} "
                 f"--bootstrap-region-id RegionOne --bootstrap-public-url {KEYSTONE}")
        self.serve("keystone", 5000)
        admin = {"name": "admin", "domain": {"id": "default"}}
        identity = {"methods": ["password"], "password": {"user": admin | {"password": PASSWORD}}}
        answer = self.request(f"{KEYSTONE}/auth/tokens",
                              {"auth": {"identity": identity, "scope": {"project": admin}}})
        self.token, self.admin = answer.headers["X-Subject-Token"], json.load(answer)["token"]
        for kind, name, url in ("image", "glance", GLANCE), ("block-storage", "cinder", CINDER):
            made = self.call(f"{KEYSTONE}/services", {"service": {"type": kind, "name": name}})
            self.call(f"{KEYSTONE}/endpoints", {"endpoint": {
                "service_id": made["service"]["id"], "interface": "public", "url": url,
                "region_id": "RegionOne"}})

    def start_glance(self):
        say("starting Glance")
        self.configure("glance", "glance-api.conf", """[DEFAULT]
            enabled_backends = files:file
            [glance_store]
            default_backend = files
            [files]
            filesystem_store_datadir = /images
            filesystem_thin_provisioning = true
            [paste_deploy]
            flavor = keystone""")
        self.run("glance-manage db_sync")
        self.serve("glance", 9292)

    def start_cinder(self):
        say("starting Cinder")
        guide = (ROOT / "docs/guide/openstack.md").read_text()
        settings = re.search(r"```ini\n(.*?)```", guide, re.DOTALL)[1]
        site = f"""ogee_mds = {cluster.mds()}
            ogee_tls_dir = {os.getcwd()}/cinder-tls
            image_volume_cache_enabled = true"""
        self.configure("cinder", "cinder.conf", f"""{settings}
            [ogee]
            {site}
            [second]
            {site}
            volume_driver = ogee_cinder.driver.OgeeDriver
            volume_backend_name = second
            ogee_pools = fast
            [DEFAULT]
            enabled_backends = ogee,second
            transport_url = rabbit://guest:guest@{OWN_IP}/
            glance_api_servers = {GLANCE}
            state_path = /tmp
            cluster = both
            osapi_volume_workers = 1
            backend_stats_polling_interval = 10
            scheduler_driver_init_wait_time = 1
            rpc_response_timeout = {TIMEOUT_SECONDS}
            service_down_time = {TIMEOUT_SECONDS}
            cinder_internal_tenant_project_id = {self.admin["project"]["id"]}
            cinder_internal_tenant_user_id = {self.admin["user"]["id"]}
            backup_driver = cinder.backup.drivers.posix.PosixBackupDriver
            backup_file_size = {32 << 20}
            backup_compression_algorithm = zstd
            [oslo_messaging_rabbit]
            heartbeat_timeout_threshold = 0""")
        self.run("cinder-manage db sync")
        self.start("cinder-scheduler", "cinder-scheduler")
        self.start("cinder-api", "cinder-api", 8776)
        self.add_volume_service("cinder-volume1")
        wait_for("the pools", lambda: len(self.cinder("scheduler-stats/get_pools")["pools"]) == 3)
        self.cinder(f"os-quota-sets/{self.admin['project']['id']}",
                    {"quota_set": {"volumes": -1, "snapshots": -1}}, "PUT")

    def add_volume_service(self, host):
        """Starts one more member of the active-active cluster, unless it runs."""
        if host not in self.daemons:
            write(f"{host}.conf", f"[DEFAULT]\nhost = {host}")
            self.start(host, "cinder-volume --config-file /etc/cinder/cinder.conf "
                       f"--config-file {host}.conf")
            self.daemons[host].wait_to_say("post RPC initialization completed")

    def request(self, url, body=None, method=None):
        is_raw = isinstance(body, bytes)
        headers = {"Content-Type": f"application/{'octet-stream' if is_raw else 'json'}",
                   "OpenStack-API-Version": "volume 3.70"}
        if self.token:
            headers["X-Auth-Token"] = self.token
        if url.startswith(CINDER):
            # Only a service, such as Nova, may detach.
            headers["X-Service-Token"] = self.token
        data = body if is_raw or body is None else json.dumps(body).encode()
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            return direct.open(urllib.request.Request(url, data, headers, method=method),
                               timeout=TIMEOUT_SECONDS)
        except urllib.error.HTTPError as error:
            raise Failure(f"{url}: {error.code} {error.read().decode()}") from None

    def call(self, url, body=None, method=None):
        return json.loads(self.request(url, body, method).read() or "null")

    def cinder(self, path, body=None, method=None):
        return self.call(f"{CINDER}/{path}", body, method)

    def add_image(self, data):
        """Stores these bytes in Glance as a public qcow2 image, and returns its id."""
        Path("image.raw").write_bytes(data)
        self.run("qemu-img convert -f raw -O qcow2 image.raw image.qcow2")
        image = self.call(f"{GLANCE}/v2/images", {
            "name": "trial", "disk_format": "qcow2", "container_format": "bare",
            "visibility": "public"})["id"]
        self.call(f"{GLANCE}/v2/images/{image}/file", Path("image.qcow2").read_bytes(), "PUT")
        return image
