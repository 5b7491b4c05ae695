"""A cluster reports its problems to a webhook and by mail, also without its MDS leader."""

import json
import os
import re
import signal
import tarfile
from pathlib import Path

from harness.cli import attempt, command, ogee, text
from harness.cluster import certify, listed, mds
from harness.daemons import Daemon, begin_faults
from harness.lan import LanHost
from harness.receivers import MailServer, Webhook, certify_receivers
from harness.waiting import eventually, say, wait_for

SECRET = "s3cr3t"


def start(mds_nodes):
    """Returns three hosts, or one, and a webhook that is the target `chat`."""
    tls, trusted = certify_receivers()
    os.environ.update(SSL_CERT_FILE=trusted, NO_PROXY="*")
    hosts = [LanHost(number + 1, mds_nodes).start() for number in range(mds_nodes)]
    listed(hosts)
    ogee(f"pool create default --copysets 1 --replicas {mds_nodes}")
    hook = Webhook(tls, f"/hooks/{SECRET}")
    Path("url").write_text(f"{hook.url}\n")
    ogee("cluster notify add chat --webhook-file url --delay 1s")
    return hosts, hook


def states(hook, kind):
    """What the webhook has heard about problems of a kind, oldest first."""
    problems = (problem for message in hook.messages for problem in message["problems"])
    return [p["state"] for p in problems if p["kind"] == kind and p["state"] != "continues"]


def problems(kind):
    return [problem for problem in ogee("status")["problems"] if problem["kind"] == kind]


def add_mail(name, server, password, mode="starttls"):
    Path("password").write_text(password)
    ogee(f"cluster notify add {name} --mail ops@example.org --mail-from ogee@example.org --delay 1s "
         f"--smtp {server.address} --smtp-tls {mode} --smtp-user ann --smtp-password-file password")


def check_mail_logins(tls):
    for mode in ("starttls", "implicit"):
        server = MailServer(tls, ("ann", SECRET), mode)
        add_mail("wrong", server, f"not-{SECRET}", mode)
        refused = attempt("cluster notify test wrong")
        assert refused.returncode == 1 and "535" in refused.stderr and SECRET not in refused.stderr
        ogee("cluster notify rm wrong")
        add_mail("right", server, SECRET, mode)
        ogee("cluster notify test right")
        assert any("test message" in mail["Subject"] for mail in server.messages)
        ogee("cluster notify rm right")
    plain = MailServer(tls, ("ann", SECRET), "off")
    add_mail("plain", plain, SECRET)
    assert attempt("cluster notify test plain").returncode == 1 and not plain.logins
    ogee("cluster notify rm plain")


def check_secrets(host):
    text("admin mds backup metadata")
    text("cluster support-bundle bundle.tar.gz")
    with tarfile.open("bundle.tar.gz") as bundle:
        shown = [bundle.extractfile(file).read() for file in bundle if file.isfile()]
    shown += [text(f"--json {line}").encode() for line in ("cluster notify ls", "status", "events")]
    files = [Path("metadata"), host.mds.process.log, *host.mds.data.glob("wal/*")]
    shown += [file.read_bytes() for file in files]
    assert b"ops@example.org" in Path("metadata").read_bytes(), "the search would find plain text"
    assert not any(SECRET.encode() in content for content in shown)


def test_failed_backups_and_failing_targets_are_reported():
    (host,), hook = start(mds_nodes=1)
    say(text("cluster notify test chat"))
    assert any(message["test"] for message in hook.messages)
    ogee("volume create vm1 --size 1M")
    wait_for("the problem of its pool", lambda: states(hook, "too-few-replicas"))
    operator = certify(Path.cwd(), "operator:bob", "operator")
    for line in ("ls", "test chat", "rm chat", "add mine --webhook-file url"):
        assert attempt(f"--tls-dir {operator} cluster notify {line}").returncode == 10

    begin_faults()
    check_mail_logins(hook.tls)
    server = MailServer(hook.tls, ("ann", SECRET))
    add_mail("ops", server, SECRET)

    def mailed(words):
        return any(words in mail.get_content() for mail in server.messages)

    hook.status = 503
    text(f"backup init --repo file://{Path.cwd()}/backups")
    Path("snapclone.toml").write_text(f"""mds = {json.dumps(mds().split(","))}
        repository = [{{ name = "main", url = "file://{Path.cwd()}/backups" }}]\n""")
    # The snapshot is gone by the time that snapclone takes the task.
    ogee("snapshot create vm1@gone")
    ogee("backup create vm1@gone --repo main --background")
    ogee("snapshot rm vm1@gone")
    Daemon("snapclone", command("daemon snapclone --config snapclone.toml"))
    wait_for("mail about the backup", lambda: mailed("Backup of vm1 to main failed"))
    (failing,) = wait_for("status to name the target", lambda: problems("notify-failing"))
    wait_for("mail about the webhook", lambda: mailed("notifications to chat have failed"))
    say(text("cluster notify ls"))
    assert "503" in failing["text"]
    check_secrets(host)

    remedy = re.search(r"\(ogee (.*)\)$", failing["text"])[1]
    assert attempt(remedy).returncode == 1
    hook.status = 200
    text(remedy)
    wait_for("status to recover", lambda: not problems("notify-failing"))
    (late,) = wait_for("the retry", lambda: [m for m in hook.messages if m["failed_backups"]])
    say(json.dumps(late))
    assert late["failed_backups"][0]["volumes"] == ["vm1"] and "vm1" in late["text"]
    assert states(hook, "too-few-replicas") == ["began"] and not states(hook, "notify-failing")


def test_a_new_leader_continues_and_the_last_node_reports_the_lost_majority():
    hosts, hook = start(mds_nodes=3)

    def leader():
        status = {}
        eventually(lambda: status.update(ogee("status")))
        return next(hosts[node["id"] - 1] for node in status["mds"] if node["leader"])

    def is_recorded():
        delivered = ogee("cluster notify ls")[0]["delivered_unix_ms"] or 0
        return delivered >= hook.messages[-1]["unix_ms"]

    hosts[2].disk.stop()
    wait_for("the message", lambda: states(hook, "chunkserver-silent") and is_recorded())
    first = leader()
    first.mds.stop(signal.SIGKILL)
    wait_for("a message from the new leader", lambda: states(hook, "mds-at-risk"))
    hosts[2].disk.start()
    wait_for("the resolution", lambda: "resolved" in states(hook, "chunkserver-silent"))
    assert states(hook, "chunkserver-silent") == ["began", "resolved"]

    second = leader()
    (last,) = set(hosts) - {first, second}

    def about_majority(state):
        found = (p for message in hook.messages for p in message["problems"])
        return [p for p in found if (p["kind"], p["state"]) == ("mds-no-majority", state)
                and p["subject"] == str(hosts.index(last) + 1)]

    second.mds.stop(signal.SIGKILL)
    # With a delay of one second, the last election may have been reported too.
    wait_for("the lost majority", lambda: len(about_majority("began")) > len(about_majority("resolved")))
    say(hook.messages[-1]["text"])
    second.mds.start()
    wait_for("its end", lambda: len(about_majority("began")) == len(about_majority("resolved")))
