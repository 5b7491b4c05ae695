"""The verifying writer. It runs in the guest, in a folder on ext4, until /run/stop exists.

It ends with exit code 1 at the first error or wrong byte. A second run checks what the first has
left. Each worker has a line in /run/progress: its rounds, and its longest one in seconds.
"""

import json
import mmap
import os
import random
import sys
import threading
import time
import traceback

PAGE = 4096
FILE_PAGES = 1024
MODEL = "/run/model"


class Pages:
    """Direct IO in one file. `versions` has a number for each page; 0 stands for zeros."""

    def __init__(self, name, versions):
        self.name, self.versions = name, versions or [0] * FILE_PAGES
        self.file = os.open(name, os.O_RDWR | os.O_CREAT | os.O_DIRECT)
        self.buffer = memoryview(mmap.mmap(-1, FILE_PAGES * PAGE))
        if not versions:
            os.ftruncate(self.file, FILE_PAGES * PAGE)

    def content(self, first, count):
        return b"".join(page(self.name, n, self.versions[n]) for n in range(first, first + count))

    def check(self, first=0, count=FILE_PAGES):
        length = os.preadv(self.file, [self.buffer[:count * PAGE]], first * PAGE)
        compare(bytes(self.buffer[:length]), self.content(first, count))

    def step(self):
        count = random.choice([1, 1, 1, 2, 8, 32])
        first = random.randrange(FILE_PAGES - count + 1)
        self.check(first, count)
        # A write that a fault delays is mostly overwritten at once, so a late copy does harm.
        for _ in range(4):
            for number in range(first, first + count):
                self.versions[number] += 1
            self.buffer[:count * PAGE] = self.content(first, count)
            assert os.pwrite(self.file, self.buffer[:count * PAGE], first * PAGE) == count * PAGE


class Files:
    """Replaces small files through the page cache, which makes ext4 journal and discard."""

    def __init__(self, name, versions):
        self.name, self.versions = name, versions or [0] * 16

    def content(self, number):
        return page(self.name, number, self.versions[number]) * (1 + number)

    def check(self, numbers=range(16)):
        for number in filter(self.versions.__getitem__, numbers):
            with open(f"{self.name}{number}", "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                compare(file.read(), self.content(number))

    def step(self):
        number = random.randrange(len(self.versions))
        self.check([number])
        self.versions[number] += 1
        with open("new", "wb") as file:
            file.write(self.content(number))
            file.flush()
            os.fsync(file.fileno())
        os.rename("new", f"{self.name}{number}")


def page(name, number, version):
    return f"{name} {number} {version}".ljust(32).encode() * 128 if version else bytes(PAGE)


def compare(found, wanted):
    if found != wanted:
        at = len(os.path.commonprefix([found, wanted])) // 32 * 32
        raise ValueError(f"wrong bytes: {found[at:at + 32]} in place of {wanted[at:at + 32]}")


def work(worker, line, progress):
    rounds = longest = 0
    try:
        while not os.path.exists("/run/stop"):
            began = time.monotonic()
            worker.step()
            rounds, longest = rounds + 1, max(longest, time.monotonic() - began)
            os.pwrite(progress, f"{rounds:15} {longest:15.1f}\n".encode(), 32 * line)
        worker.check()
    except Exception:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)


def main():
    model = {}
    if os.path.exists(MODEL):
        with open(MODEL) as file:
            model = json.load(file)
    workers = [Pages(f"pages{n}", model.get(f"pages{n}")) for n in range(4)]
    workers.append(Files("file", model.get("file")))
    progress = os.open("/run/progress", os.O_WRONLY | os.O_CREAT)
    os.write(progress, f"{0:15} {0:15}\n".encode() * len(workers))
    threads = [threading.Thread(target=work, args=(worker, line, progress))
               for line, worker in enumerate(workers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    with open(MODEL, "w") as file:
        json.dump({worker.name: worker.versions for worker in workers}, file)


main()
