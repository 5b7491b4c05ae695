"""The cluster that all rows of `make compat` share, and the daemons that serve its volumes."""

import json
import os
import re
import signal
import subprocess
import time

from chroots import Failure, run


class Cluster:
    """`ogee dev up` in a folder of this run."""

    def __init__(self, ogee, source, run_dir, log):
        self.binary = ogee
        self.source = source
        self.run_dir = run_dir
        self.log = log
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("OGEE_")}
        up = self.ogee("dev", "up", "--json", "--dir", run_dir / "cluster")
        self.env["OGEE_MDS"] = ",".join(json.loads(up.splitlines()[-1])["mds"])

    def ogee(self, *arguments, limit=180):
        """Runs a command of `ogee` and returns what it printed."""
        done = run([self.binary, *arguments], limit, self.log, env=self.env)
        if done.returncode != 0:
            raise Failure(f"ogee {arguments[0]}: {done.stdout.strip()[-400:]}")
        return done.stdout

    def serve(self, name, *arguments):
        """Starts a daemon, such as `ogee vhost-blk VOLUME`, and waits until it is ready."""
        return Daemon([self.binary, *arguments], self.run_dir / f"{name}.log", self.env)

    def data(self, volume, offset, length):
        """Bytes of a volume, as `ogee export` reads them."""
        image = self.run_dir / "exported"
        self.ogee("export", volume, image, "--force")
        try:
            with image.open("rb") as file:
                file.seek(offset)
                return file.read(length)
        finally:
            image.unlink()


class Daemon:
    """A process in the background, ended at the end of a `with`."""

    def __init__(self, command, log_path, env=None, ready="ready", limit=60):
        self.name = " ".join(map(str, command[1:3]))
        self.log_path = log_path
        with log_path.open("wb") as out:
            self.process = subprocess.Popen(
                list(map(str, command)), stdin=subprocess.DEVNULL, stdout=out,
                stderr=subprocess.STDOUT, env=env)
        try:
            self.wait_for(ready, limit)
        except BaseException:
            self.process.kill()
            self.process.wait()
            raise

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()

    def said(self):
        """Its output so far."""
        return self.log_path.read_text(errors="replace")

    def wait_for(self, word, limit):
        """Waits until it says the word."""
        end = time.monotonic() + limit
        while word not in self.said():
            if self.process.poll() is not None:
                raise Failure(f"{self.name} ended: {self.said()[-400:]}")
            if time.monotonic() > end:
                said = self.said()[-400:]
                raise Failure(f"{self.name} did not say {word!r} in {limit} s: {said}")
            time.sleep(0.05)

    def stop(self, limit=30):
        """Ends it as an operator does, and returns what it complained about."""
        self.process.send_signal(signal.SIGTERM)
        try:
            code = self.process.wait(limit)
        except subprocess.TimeoutExpired as error:
            raise Failure(f"{self.name} did not end in {limit} s after SIGTERM") from error
        if code != 0:
            raise Failure(f"{self.name} ended with exit code {code}: {self.said()[-400:]}")
        return self.complaints()

    def complaints(self):
        """Its warnings and errors, without the time."""
        found = re.findall(r"^\S+Z +((?:WARN|ERROR) .*)$", self.said(), re.MULTILINE)
        return list(dict.fromkeys(found))
