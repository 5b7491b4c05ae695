"""What the examples do not reach. testing/process/tests/process/sdk.rs runs it on a cluster."""

import array
import gc
import multiprocessing
import signal
import sys
import threading
import time

import ogee


def kind_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except ogee.Error as error:
        return error.kind


def is_type_error(call, *arguments):
    try:
        call(*arguments)
    except TypeError:
        return True


def functions_run_by(call, *arguments):
    events = []
    gc.collect()
    sys.setprofile(lambda frame, event, _: events.append((event, frame.f_code.co_name)))
    kind_of(call, *arguments)
    sys.setprofile(None)
    return [name for event, name in events if event == "call"]


def in_a_child(name):
    assert kind_of(disk.read, 512, 0) == kind_of(client.volume, "p") == "forked"
    # Children that drew the same random numbers would get each other's answers.
    assert ogee.Client().create_volume(name, 512).path == name


def interrupt():
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)


client = ogee.Client()
volume = client.create_volume("p", 64 << 20, labels={"name": "größe"})
assert client.list_volumes(labels={"name": "größe"}) == [volume]
disk = client.open(volume, write=True)

for name in "first", "second":
    child = multiprocessing.get_context("fork").Process(target=in_a_child, args=[name])
    child.start()
    child.join()
    assert child.exitcode == 0

numbers, copy = array.array("I", range(256)), array.array("I", bytes(1024))
disk.write(numbers, 512)
disk.readinto(copy, 512)
assert copy == numbers
assert kind_of(disk.write, b"x", 0) == "misaligned"
# Python code inside a native call can crash a daemon thread when the interpreter exits.
assert functions_run_by(disk.read, 1, 0) == ["kind_of", "read"]
assert kind_of(client.delete_volume, volume) == "attached"
assert is_type_error(disk.read, bytes(512), 0)
assert is_type_error(client.create_snapshot_group, "p", "letters")
del disk
while client.volume(volume).attached:
    time.sleep(0.1)

# At this rate the reads take half an hour. Another thread runs meanwhile, and its signal ends them.
client.set_limits(volume, bytes={"rate": 65536})
signal.signal(signal.SIGUSR1, signal.default_int_handler)
with client.open(volume) as slow:
    try:
        threading.Timer(1, interrupt).start()
        for _ in range(3):
            slow.read(64 << 20, 0)
        raise AssertionError("the reads were not interrupted")
    except KeyboardInterrupt:
        pass

group = client.create_snapshot_group([volume, "first"], "g")
assert len(client.rollback(group[0], whole_group=True)) == 2
client.set_labels(group[0], {"keep": "yes"})
client.delete_volume(client.rename_volume(volume, "q"))
assert client.list_snapshots(labels={"keep": "yes"})[0].deleted_volume == "q"
assert client.restore_from_trash(client.trash()[-1]) == "q"
assert client.pools()[0].name == "default"
task = client.start_restore("main", "q", volume, lazy=True, replace=True)
client.cancel_task(task)
assert kind_of(client.wait_for_restore, task) == "task-failed"
client.close()
assert kind_of(client.pools) == "closed"

owner = ogee.Client(keys={"old": "ab" * 32, "new": "cd" * 32})
secret = owner.create_volume("secret", 1 << 20, encrypt="old")
with owner.open(secret, write=True) as disk:
    disk.write(b"s" * 512, 512)
for keys in {}, {"old": "cd" * 32}:
    assert kind_of(ogee.Client(keys=keys).open, secret) == "needs-key"
assert owner.rekey_volume(secret, "new").key == "new"
assert kind_of(ogee.Client(keys={"old": "ab" * 32}).open, secret) == "needs-key"
with ogee.Client(keys={"new": "cd" * 32}).open(secret) as disk:
    assert disk.read(1024, 0) == bytes(512) + b"s" * 512
owner.delete_volume(secret, permanently=True)
