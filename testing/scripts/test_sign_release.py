"""Tests scripts/sign-release.sh with throwaway keys, dummy packages, and the real gpg and apt.

Each gpg and apt has temporary folders of its own, so the tests need no root, and neither read nor
change the machine's keys and package lists. The arm64 package is only downloaded.
"""

import os
import shutil
import subprocess
import tempfile
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness import ROOT
from harness.commands import capture, run

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")

PASSPHRASE = "throw away"
PACKAGES = [("ogee", "amd64"), ("ogee", "arm64"), ("ogee-proxmox", "all")]


def make_key(passphrase):
    """Returns the armored secret key and the binary public key."""
    # pytest's folders can be too long for the path of the agent's socket.
    with tempfile.TemporaryDirectory() as home:
        def gpg(*words):
            return subprocess.check_output(["gpg", "--homedir", home, "--batch", "--quiet",
                                            "--pinentry-mode=loopback", "--passphrase", passphrase,
                                            *words])

        # The agent would otherwise spend seconds on calibrating and hashing the passphrase.
        Path(home, "gpg-agent.conf").write_text("s2k-count 65536\n")
        try:
            gpg("--quick-generate-key", "Test <test@example.org>", "ed25519", "sign", "never")
            return gpg("--armor", "--export-secret-keys").decode(), gpg("--export")
        finally:
            run(["gpgconf", "--homedir", home, "--kill", "gpg-agent"])


@pytest.fixture(scope="module")
def key():
    return make_key(PASSPHRASE)


@pytest.fixture(scope="module")
def other_key():
    return make_key("")


def sign(argument, secret_key, passphrase=""):
    secrets = {"SIGNING_KEY": secret_key, "SIGNING_PASSPHRASE": passphrase}
    return subprocess.run([ROOT / "scripts/sign-release.sh", argument], env=os.environ | secrets,
                          capture_output=True, text=True, timeout=60)


@pytest.fixture(scope="module")
def unsigned(tmp_path_factory):
    dist = tmp_path_factory.mktemp("unsigned")
    for name, architecture in PACKAGES:
        root = tmp_path_factory.mktemp("package")
        run(["install", "-d", "-m", "755", root / "DEBIAN"])
        (root / "DEBIAN/control").write_text(
            f"Package: {name}\nVersion: 1.0\nArchitecture: {architecture}\n"
            "Maintainer: Test <test@example.org>\nDescription: dummy\n")
        run(["dpkg-deb", "--root-owner-group", "--build", root, dist])
    (dist / "ogee-1.0.tgz").write_text("a chart")
    return dist


@pytest.fixture(scope="module")
def signed(tmp_path_factory, unsigned, key):
    dist = shutil.copytree(unsigned, tmp_path_factory.mktemp("signed") / "dist")
    done = sign(dist, key[0], PASSPHRASE)
    assert done.returncode == 0, done.stderr
    return dist


@pytest.fixture
def dist(tmp_path, signed):
    """A copy of the signed release that the test may change."""
    return shutil.copytree(signed, tmp_path / "dist")


@pytest.fixture
def keyring(tmp_path, key):
    """The key that the user trusts."""
    (tmp_path / "trusted.gpg").write_bytes(key[1])
    return tmp_path / "trusted.gpg"


@pytest.fixture
def apt(tmp_path, dist, keyring):
    """A function that runs apt-get as a host of some architecture, with `dist` served over HTTP."""
    server = ThreadingHTTPServer(("127.0.0.1", 0),
                                 partial(SimpleHTTPRequestHandler, directory=dist))
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    root = tmp_path / "apt"
    for folder in ("etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/lib/apt/lists/partial",
                   "var/cache/apt/archives/partial"):
        (root / folder).mkdir(parents=True)
    (root / "status").touch()
    (root / "etc/apt/sources.list").write_text(
        f"deb [signed-by={keyring}] http://127.0.0.1:{server.server_port}/ ./\n")

    def apt_get(*words, architecture="amd64"):
        # Unlike options, APT_CONFIG takes effect before apt reads the machine's configuration.
        # The user _apt could not enter the temporary folder.
        (root / "config").write_text(f"""Dir "{root}"; Dir::State::status "{root}/status";
            APT::Architecture "{architecture}"; APT::Architectures {{ "{architecture}"; }};
            APT::Sandbox::User "root"; Acquire::http::Proxy "DIRECT"; Acquire::Retries "0";\n""")
        return capture(["env", "-C", tmp_path, "LC_ALL=C", f"APT_CONFIG={root}/config", "apt-get",
                        *words], stderr=subprocess.STDOUT)

    yield apt_get
    server.shutdown()
    server.server_close()


def verify(dist, keyring):
    """Checks the signature and then the files, as docs/internals/releases.md tells users to."""
    return capture(f"""cd '{dist}'; export LC_ALL=C GNUPGHOME='{keyring.parent}'
        gpgv --keyring '{keyring}' SHA256SUMS.asc SHA256SUMS
        sha256sum --check --ignore-missing SHA256SUMS""", stderr=subprocess.STDOUT)


def assert_refused(done, reason):
    assert done.returncode != 0 and reason in done.stdout, done.stdout


def replace(file, old, new):
    content = file.read_bytes()
    assert old in content
    file.write_bytes(content.replace(old, new))


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


def test_the_signed_checksums_cover_every_file(dist, unsigned, keyring):
    done = verify(dist, keyring)
    assert done.returncode == 0, done.stdout
    assert all(f"{name}: OK" in done.stdout for name in contents(unsigned))
    assert (dist / "signing-key.gpg").read_bytes() == keyring.read_bytes()
    added = {"InRelease", "Packages", "Packages.gz", "SHA256SUMS", "SHA256SUMS.asc",
             "signing-key.gpg"}
    assert contents(dist).keys() == contents(unsigned).keys() | added


@pytest.mark.parametrize("name, old, new, reason", [
    ("SHA256SUMS", b"arm64", b"arm65", "BAD signature"),
    ("ogee-1.0.tgz", b"chart", b"trick", "ogee-1.0.tgz: FAILED")])
def test_a_changed_file_fails_verification(dist, keyring, name, old, new, reason):
    replace(dist / name, old, new)
    assert_refused(verify(dist, keyring), reason)


@pytest.mark.parametrize("architecture", ["amd64", "arm64"])
def test_apt_downloads_the_packages_of_its_architecture(apt, dist, tmp_path, architecture):
    for words in (["update"], ["download", "ogee", "ogee-proxmox"]):
        done = apt(*words, architecture=architecture)
        assert done.returncode == 0 and "\nW: " not in done.stdout, done.stdout
    downloaded = {file.name: file.read_bytes() for file in tmp_path.glob("*.deb")}
    names = [f"ogee_1.0_{architecture}.deb", "ogee-proxmox_1.0_all.deb"]
    assert downloaded == {name: (dist / name).read_bytes() for name in names}


def test_apt_refuses_a_changed_package(apt, dist, tmp_path):
    replace(dist / "ogee_1.0_amd64.deb", b"2.0\n", b"2.1\n")
    assert apt("update").returncode == 0
    assert_refused(apt("download", "ogee"), "Hash Sum mismatch")
    assert not list(tmp_path.glob("*.deb"))


def test_apt_refuses_a_changed_index(apt, dist):
    (dist / "Packages.gz").unlink()
    replace(dist / "Packages", b"dummy", b"trick")
    assert_refused(apt("update"), "Hash Sum mismatch")


def test_apt_refuses_a_changed_release_file(apt, dist):
    replace(dist / "InRelease", b"Origin: Ogee", b"Origin: Else")
    assert_refused(apt("update"), "is not signed")


def test_gpg_and_apt_refuse_another_key(apt, dist, keyring, other_key):
    assert sign(dist, other_key[0]).returncode == 0
    assert_refused(verify(dist, keyring), "No public key")
    assert_refused(apt("update"), "is not signed")
    # The control: only the key was wrong.
    keyring.write_bytes(other_key[1])
    assert verify(dist, keyring).returncode == 0
    assert apt("update").returncode == 0


def test_without_a_usable_key_nothing_changes(dist, key, other_key):
    before = contents(dist)
    for secret_key, passphrase, reason in [
            ("", "", "there is no key; set SIGNING_KEY"),
            ("nonsense", "", "cannot import the key"),
            (key[0] + other_key[0], PASSPHRASE, "exactly one secret key"),
            (key[0], "wrong", "check SIGNING_PASSPHRASE")]:
        for argument in ("--check", dist):
            done = sign(argument, secret_key, passphrase)
            assert done.returncode == 1 and reason in done.stderr, done.stderr
    assert contents(dist) == before
    assert sign("--check", other_key[0]).returncode == 0


def test_a_damaged_package_is_not_signed(dist, other_key):
    (dist / "ogee_1.0_arm64.deb").write_text("damaged")
    before = contents(dist)
    done = sign(dist, other_key[0])
    assert done.returncode != 0 and "ogee_1.0_arm64.deb" in done.stderr, done.stderr
    assert contents(dist) == before
