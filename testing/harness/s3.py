"""A MinIO on loopback with a versioned, locked bucket, and a small client for it."""

import base64
import contextlib
import hashlib
import hmac
import http.client
import json
import re
import time
from pathlib import Path
from urllib.parse import quote
from xml.etree import ElementTree

from . import ROOT, TIMEOUT_SECONDS, Failure
from .commands import run
from .daemons import Daemon, begin_faults

LOCK_FOR_A_DAY = b"""<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>
    <Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>
    </ObjectLockConfiguration>"""


class LockedBucket:
    """Its data is in the current folder. Its server ends with the test's namespaces."""

    def __init__(self, name):
        script = "env | grep -E '^(OGEE_TEST|MC)_'; echo is ready; sleep infinity"
        self.server = Daemon("minio", [ROOT / "scripts/minio.sh", "sh", "-c", script],
                             env={"TMPDIR": str(Path.cwd())})
        self.server.wait_to_say("is ready")
        self.variables = dict(re.findall(r"^(\w+)=(.*)$", self.server.said(), re.MULTILINE))
        self.name, self.address = name, self.variables["OGEE_TEST_S3"]
        admin = Client(self, self.variables["OGEE_TEST_S3_KEYS"])
        admin.must("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"})
        admin.must("PUT", query={"object-lock": ""}, body=LOCK_FOR_A_DAY)

    def user(self, name, policy):
        """Makes a user with this IAM policy, and the credentials file NAME.keys."""
        Path(f"{name}.json").write_text(json.dumps(policy))
        variables = map("=".join, self.variables.items())
        keys = run(["env", *variables, ROOT / "scripts/s3-user.sh", name, f"{name}.json"])
        client = Client(self, keys)
        file = Path(f"{name}.keys")
        file.touch(0o600)
        file.write_text(f"[default]\naws_access_key_id={client.key_id}\n"
                        f"aws_secret_access_key={client.secret}\n")
        return client

    @contextlib.contextmanager
    def outage(self):
        """Resets every connection."""
        begin_faults()
        port = self.address.split(":")[1]
        run(["nft", f"""add table ip outage
            add chain ip outage in {{ type filter hook input priority 0; }}
            add rule ip outage in tcp dport {port} counter reject with tcp reset"""])
        yield
        run("nft delete table ip outage")


class Client:
    """Signs requests to the bucket with AWS Signature Version 4. `keys` is ID:SECRET."""

    def __init__(self, bucket, keys):
        self.bucket = bucket
        self.key_id, self.secret = keys.split(":")

    def attempt(self, method, key="", query=None, body=b"", headers=None):
        """Returns the status and the body."""
        path = quote(f"/{self.bucket.name}/{key}")
        query = "&".join(f"{k}={quote(v, safe='')}" for k, v in sorted((query or {}).items()))
        headers = (headers or {}) | {
            "host": self.bucket.address,
            "x-amz-content-sha256": hashlib.sha256(body).hexdigest(),
            "x-amz-date": time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()),
        }
        headers["authorization"] = self.sign(f"{method}\n{path}\n{query}", headers)
        connection = http.client.HTTPConnection(self.bucket.address, timeout=TIMEOUT_SECONDS)
        with contextlib.closing(connection):
            connection.request(method, f"{path}?{query}", body, headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def must(self, method, key="", **more):
        status, body = self.attempt(method, key, **more)
        if status >= 300:
            raise Failure(f"{method} {key} got {status}: {body}")
        return body

    def delete_many(self, objects):
        """Deletes up to 1,000 objects, each with `Key` and perhaps `VersionId`. Returns how many
        of them the server has accepted."""
        request = ElementTree.Element("Delete")
        for fields in objects:
            element = ElementTree.SubElement(request, "Object")
            for name, value in fields.items():
                ElementTree.SubElement(element, name).text = value
        body = ElementTree.tostring(request)
        headers = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}
        answer = self.must("POST", query={"delete": ""}, body=body, headers=headers)
        return len(ElementTree.fromstring(answer).findall("{*}Deleted/{*}Key"))

    def sign(self, target, headers):
        names, date = ";".join(sorted(headers)), headers["x-amz-date"]
        lines = "".join(f"{name}:{value}\n" for name, value in sorted(headers.items()))
        request = "\n".join([target, lines, names, headers["x-amz-content-sha256"]])
        scope = f"{date[:8]}/us-east-1/s3/aws4_request"
        text = f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{hashlib.sha256(request.encode()).hexdigest()}"
        key = f"AWS4{self.secret}".encode()
        for part in [*scope.split("/"), text]:
            key = hmac.digest(key, part.encode(), "sha256")
        return (f"AWS4-HMAC-SHA256 Credential={self.key_id}/{scope}, SignedHeaders={names}, "
                f"Signature={key.hex()}")

    def versions(self, prefix):
        """Yields the key and the id of each version that is no delete marker."""
        query = {"versions": "", "prefix": prefix}
        while True:
            page = ElementTree.fromstring(self.must("GET", query=query))
            for version in page.findall("{*}Version"):
                yield version.findtext("{*}Key"), version.findtext("{*}VersionId")
            if page.findtext("{*}IsTruncated") != "true":
                return
            query["key-marker"] = page.findtext("{*}NextKeyMarker")
            query["version-id-marker"] = page.findtext("{*}NextVersionIdMarker")
