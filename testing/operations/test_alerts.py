"""Debian's Prometheus watches a real cluster, with the shipped rules and shorter durations.

Every alert must fire after its fault and at no other time. Every query of the dashboard must
return data. The repair of one fault overlaps with the wait for the next, to save time.
"""

import json
import math
import os
import re
import signal
import tempfile
import time
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

from harness import ROOT
from harness.cli import command, ogee, text
from harness.cluster import DISK_METRICS, DISK_PORT, MDS_METRICS, mds, second_site
from harness.commands import run
from harness.daemons import Daemon, begin_faults
from harness.lan import PREFILL, Guest, cluster, isolate_from_load
from harness.waiting import say, wait_for

CACHE = Path(os.environ.get("OGEE_CACHE", Path.home() / ".cache/ogee-vm")) / "prometheus"
TOOLS = CACHE / "usr/bin"
BLOCK_FILE = "blocks/0000"
RULES = ROOT / "packaging/prometheus/ogee.rules.yml"
PROMETHEUS, GUEST, SNAPCLONE = "127.0.0.1:9090", "127.0.0.1:9200", "127.0.0.1:9300"
GATEWAY = "127.0.0.1:9201"
# Made once, because newer Pythons load all root certificates for each opener.
HTTP = build_opener(ProxyHandler({}))
FIRING = 'ALERTS{alertstate="firing"}'
# In seconds: what becomes of every `for`, and of an hour and a day in expressions.
PENDING, HOUR, DAY = 4, 15, 30


def unpack_prometheus(_config):
    """Only unpacks the packages, because installing them would start a service."""
    if (TOOLS / "promtool").exists():
        return
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder:
        # Since Debian 13, promtool is a package of its own.
        run(f"""cd '{folder}'
            unpack() {{ apt-get -qq download $1; dpkg-deb -x $1_*.deb .; }}
            unpack prometheus; [ -e usr/bin/promtool ] || unpack promtool; mv usr ..""",
            timeout=None)


def get(address, path):
    with HTTP.open(f"http://{address}/{path}") as reply:
        return reply.read().decode()


def query(expression, **options):
    path = "api/v1/query?" + urlencode({"query": expression, **options})
    return json.loads(get(PROMETHEUS, path))["data"]["result"]


def names(alerts):
    return {alert["metric"]["alertname"].removeprefix("Ogee") for alert in alerts}


class Alerts:
    """Runs Prometheus, and checks its whole history of alerts, one stage after the other."""

    def __init__(self, targets):
        rules = re.sub(r"(?m)^( +for:) \w+", rf"\1 {PENDING}s", RULES.read_text())
        rules = rules.replace("[1h]", f"[{HOUR}s]").replace("[1d]", f"[{DAY}s]")
        Path("rules.yml").write_text(rules.replace("86400", str(DAY)))
        Path("prometheus.yml").write_text(json.dumps({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "scrape_configs": [{"job_name": "ogee", "static_configs": [{"targets": targets}]}],
            "rule_files": ["rules.yml"]}))
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb",
                   f"--web.listen-address={PROMETHEUS}"]
        Daemon("prometheus", [TOOLS / "prometheus", *options]).wait_to_say("Server is ready")
        # Before its first scrape, Prometheus rightly misses the MDS leader.
        wait_for("scrapes", lambda: len(query("up == 1")) == len(targets)
                 and query("ogee:days_until_full") and "NoMdsLeader" not in names(query("ALERTS")))
        # No certificate expires here. The unit tests of the rules cover that alert.
        self.unseen = set(re.findall(r"alert: Ogee(\w+)", rules)) - {"CertificateExpiring"}
        # They cover these too. The tests corruption.rs and jobs.rs make real daemons raise the
        # metrics.
        self.unseen -= {"ReadsFail", "RepairWaits", "JobFailing", "ProblemLasts", "StateUnknown"}
        # test_full_system_disk.py makes real nodes report these problems.
        self.unseen -= {"MdsDiskLow", "MdsDiskFull"}
        # A mirror takes 90 s to be late.
        self.unseen -= {"MirrorLate", "MirrorStuck"}
        self.before, self.since = set(), time.time()

    def expect(self, wanted, may="", **labels):
        """Waits until the `wanted` alerts have fired and those of the last stage have ended.

        Any other alert fails the test, unless it is in `may`. New alerts must carry `labels`.
        """
        wanted, allowed = set(wanted.split()), set(f"{wanted} {may}".split())

        def reached():
            now = time.time()
            history = query(f"{FIRING}[{math.ceil((now - self.since) * 1000)}ms]", time=now)
            assert names(history) <= allowed | self.before, f"{names(history)}, not {wanted}"
            for alert in history:
                assert names([alert]) <= self.before or labels.items() <= alert["metric"].items()
            pending_or_firing = names(query("ALERTS", time=now))
            return wanted <= names(history) and pending_or_firing <= allowed and now

        self.since = wait_for(f"just the alerts {wanted}", reached)
        self.before = allowed
        self.unseen -= wanted
        for alert in json.loads(get(PROMETHEUS, "api/v1/alerts"))["data"]["alerts"]:
            assert not re.search("<error|  ", alert["annotations"]["summary"]), alert
        say(" ".join(sorted(wanted)) or "no alert")


def check_metrics(address):
    """promtool reads only the older text format, which names a counter with its `_total`."""
    page = get(address, "metrics")
    # promtool wants seconds. This one name is older than the check.
    page = page.replace("nbd_request_microseconds", "nbd_request_seconds")
    for name in re.findall(r"# TYPE (\w+) counter", page):
        page = re.sub(rf"(# \w+ {name}) ", r"\1_total ", page)
    run([TOOLS / "promtool", "check", "metrics"], stdin=page)


def check_dashboard():
    dashboard = json.loads((ROOT / "packaging/grafana/ogee.json").read_text())
    volume = next(v for v in dashboard["templating"]["list"] if v["name"] == "volume")
    metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", volume["query"]).groups()
    wait_for("the list of volumes", lambda: query(f'{metric}{{{label}="vm1"}}'))
    queries = [t["expr"] for panel in dashboard["panels"] for t in panel.get("targets", [])]
    for chosen in {q.replace("$volume", v) for q in queries for v in ("vm1", volume["allValue"])}:
        chosen = chosen.replace("$__rate_interval", "1m")
        wait_for(chosen, lambda: any(math.isfinite(float(s["value"][1])) for s in query(chosen)))
    say(f"all {len(queries)} queries of the dashboard return data")


def start_snapclone():
    Path("snapclone.toml").write_text(f"""mds = {json.dumps(mds().split(","))}
        metrics = "{SNAPCLONE}"
        repository = [{{ name = "main", url = "file://{Path.cwd()}/backups" }}]\n""")
    return Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))


def first_data(host):
    """The range of the first bytes in a host's block file that are not zero, if there are any."""
    content = (host.disk.data / BLOCK_FILE).read_bytes()
    start = len(content) - len(content.lstrip(b"\0"))
    return range(start, min(start + 12, len(content)))


def disk_faults(alerts, host, archived):
    with (host.disk.data / BLOCK_FILE).open("r+b") as file:
        os.pwrite(file.fileno(), bytes(len(archived)), archived.start)
    disk = str(host.listed()["id"])
    text(f"disk scrub start {disk}")
    alerts.expect("DataDamaged", instance=f"{host.ip}:{DISK_METRICS}")
    host.disk_faults.write_text("sync segment- 0 always delay:300")
    alerts.expect("DiskSlow", chunkserver=disk)
    host.disk_faults.unlink()


def start_mirror():
    west = second_site("west")
    west(f"peer add east {ogee('peer invite west')['token']} --timeout 2m")
    ogee("policy create dr --mirror-to west --volume archive")
    return west


def mirror_faults(alerts, west):
    west("mirror promote archive --force")
    alerts.expect("MirrorConflict")
    ogee("policy rm dr --yes")
    ogee("peer rm west")
    west("dev down")


def backup_faults(alerts, snapclone):
    """The backup host dies, and comes back without its disk."""
    snapclone.kill()
    alerts.expect("BackupOverdue PolicyFailing")
    assert query('ALERTS{alertname="OgeeBackupOverdue", volume="archive"}')
    os.rename("backups", "unmounted")
    snapclone = start_snapclone()
    text("policy set often --remove-filter --volume archive --yes")
    text("backup verify archive --repo main --background")
    alerts.expect("BackupOverdue PolicyFailing RepositoryUnusable BackupsFail VolumesUncovered")
    text("policy rm often --yes")
    snapclone.kill()


def host_faults(alerts, hosts):
    # The guest reaches only the MDS.
    run(f"ip rule add dport {DISK_PORT} blackhole")
    alerts.expect("GuestsWait NeedsAttention")
    run(f"ip rule del dport {DISK_PORT} blackhole")
    follower, other, _ = sorted(hosts, key=lambda host: host.listed()["leaders"])
    # The follower still reaches the MDS and the guest, but not its peers.
    partition = [f"to 10.0.0.0/30 {port} {DISK_PORT} blackhole" for port in ("sport", "dport")]
    for rule in partition:
        run(f"ip -n {follower.name} rule add {rule}")
    alerts.expect("ReplicasStuck NextFailureStopsIo NeedsAttention")
    follower.disk.stop(signal.SIGKILL)
    alerts.expect("ChunkserverDown NextFailureStopsIo")
    other.disk.stop(signal.SIGKILL)
    alerts.expect("ChunkserverDown IoStandsStill")
    for rule in partition:
        run(f"ip -n {follower.name} rule del {rule}")
    other.disk.start()
    follower.disk.start()
    alerts.expect("", may="NextFailureStopsIo ReplicasStuck")  # While they catch up.
    alerts.expect("")


def gateway_faults(alerts, gateway):
    ogee("volume create bare --size 1M")
    ogee("nvme create bare --nqn nqn.2014-08.org.example:web1")
    gateway.stop()
    alerts.expect("NvmeUnserved NvmePathDown")
    ogee("nvme rm bare --force")


def space_faults(alerts, hosts):
    for host in hosts:
        host.fill(75)
    alerts.expect("SpaceEndsSoon", may="NeedsAttention")  # A disk may be low on space.
    # The forecast calms down a DAY after the growth ends.
    hosts[0].fill(90)  # Free data blocks make up another 3 %.
    alerts.expect("DiskNearlyFull", may="SpaceEndsSoon NeedsAttention",
                  chunkserver=str(hosts[0].listed()["id"]))

    def is_full():
        hosts[0].fill(97)  # Again and again: the chunkserver gives its free data blocks back.
        return ogee("status")["chunkservers_full"] == 1

    wait_for("a full disk", is_full)
    alerts.expect("DiskNearlyFull DiskFull", may="SpaceEndsSoon NeedsAttention")
    run("rm */foreign*")


def mds_faults(alerts, hosts):
    def stop_all():
        for host in hosts:
            host.mds.stop(signal.SIGKILL)

    def start_all():
        for host in hosts:
            host.mds.start()

    leader = wait_for("a leader", lambda: query("ogee_mds_leader == 1"))[0]["metric"]["instance"]
    next(h for h in hosts if leader == f"{h.ip}:{MDS_METRICS}").mds.stop(signal.SIGKILL)
    # An election can outlast PENDING, and so can the reports to its winner.
    alerts.expect("MdsNodeDown", may="NoMdsLeader StateUnknown")
    assert len(query("ogee:days_until_full[10m]")) == 1, "the forecast started again"
    wait_for("the new leader's forecast", lambda: query("ogee:days_until_full and ogee:used_bytes"))
    stop_all()
    alerts.expect("NoMdsLeader")

    run("mkdir yesterday; cp -a --sparse=always node?-mds yesterday")
    copies = {path: path.read_bytes() for path in Path().glob("*-chunkserver/metadata-copy")}
    start_all()
    alerts.expect("", may="MdsNodeDown StateUnknown")
    ogee("volume create today --size 1M")
    wait_for("newer copies", lambda: all(path.read_bytes() != old for path, old in copies.items()))
    stop_all()
    run("rm -r node?-mds; mv yesterday/* .")
    start_all()
    alerts.expect("MetadataOutdated", may="NoMdsLeader MdsNodeDown")
    alerts.expect("MetadataOutdated")
    text("admin mds recover --dry-run")


@pytest.mark.rig(downloads=[unpack_prometheus])
def test_alerts_fire_after_their_faults_and_at_no_other_time():
    run(f"'{TOOLS}/promtool' test rules '{RULES.with_suffix('.test.yml')}'")
    isolate_from_load()
    hosts = cluster(mds_nodes=3, size="512M", copysets=1)
    one = hosts[0]
    ogee("volume create archive --size 1M")
    ogee(f"volume bench archive {PREFILL}")
    # No guest writes to these, so damage stays until the scrub finds it.
    archived = wait_for("data", lambda: first_data(one))
    text(f"backup init --repo file://{Path.cwd()}/backups")
    snapclone = start_snapclone()
    ogee("volume create vm1 --size 16M --label backup=no")
    policy = "policy create often --all --except-label backup=no --repo main --keep last=100"
    text([*policy.split(), "--cron", "*/10 * * * * *"])
    guest = Guest("vm1", "--metrics-listen", GUEST).start(iops=10)
    serve = f"daemon host --control gateway.control --nvme-listen 127.0.0.1:4420 --metrics-listen {GATEWAY}"
    gateway = Daemon("gateway", command(serve))
    wait_for("the gateway", lambda: ogee("nvme gateway ls"))
    west = start_mirror()

    targets = [f"{host.ip}:{port}" for host in hosts for port in (MDS_METRICS, DISK_METRICS)]
    targets += [GUEST, SNAPCLONE, GATEWAY]
    alerts = Alerts(targets)
    for target in targets:
        check_metrics(target)
    check_dashboard()
    wait_for("a backup", lambda: query('ogee_snapclone_tasks_ended_total{kind="backup"} > 0'))
    wait_for("quiet time", lambda: query(f"count_over_time(ogee:used_bytes[1h]) > {2 * PENDING}"))
    alerts.expect("")

    begin_faults()
    mirror_faults(alerts, west)
    disk_faults(alerts, one, archived)
    backup_faults(alerts, snapclone)
    host_faults(alerts, hosts)
    guest.stop()
    gateway_faults(alerts, gateway)
    space_faults(alerts, hosts)
    mds_faults(alerts, hosts)
    assert not alerts.unseen, f"no stage makes these alerts fire: {alerts.unseen}"
