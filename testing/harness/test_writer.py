"""Plants faults under the verifying writer, with a disk in memory."""

import pytest

from harness import MIB, Failure
from harness.writer import CHUNK, PAGE, History, SparseContent, Volume, Writer, compare


class Disk:
    """Has the methods of libnbd that a Volume calls."""

    def __init__(self, size):
        self.data = bytearray(size)

    def pread(self, length, offset):
        return bytes(self.data[offset:offset + length])

    def pwrite(self, data, offset):
        self.data[offset:offset + len(data)] = data

    def zero(self, length, offset):
        self.pwrite(bytes(length), offset)


@pytest.fixture(params=[bytearray, SparseContent])
def volume(request):
    volume = Volume("v", request.param(MIB))
    volume.nbd, volume.nbd_error = Disk(MIB), OSError
    return volume


def test_a_correct_disk_passes(volume):
    writer = Writer(volume, 1000)
    writer.goes_on()
    writer.stop()
    volume.check_that_damage_is_noticed()
    volume.check()


def fail(*_):
    raise OSError("Input/output error")


@pytest.mark.parametrize("fault, message", [
    (lambda write, data, at: None, "wrong sectors"),
    (lambda write, data, at: write(data[:-512], at), "1 wrong sectors"),
    (lambda write, data, at: write(data, at ^ PAGE), "wrong sectors"),
    (fail, "Input/output error"),
], ids=["lost", "torn", "misplaced", "failed"])
def test_a_bad_write_is_noticed(volume, fault, message):
    write = volume.nbd.pwrite
    volume.nbd.pwrite = lambda data, at: fault(write, data, at)
    writer = Writer(volume, 1000)
    with pytest.raises(Failure, match=message):
        writer.wait_for_writes(2)
    with pytest.raises(Failure, match=message):
        writer.stop()


def test_the_final_check_notices_an_old_version(volume):
    volume.request("write", 0, PAGE)
    old = volume.nbd.pread(PAGE, 0)
    volume.request("write", 0, PAGE)
    volume.nbd.pwrite(old, 0)
    with pytest.raises(Failure, match="8 wrong sectors"):
        volume.check()


def test_a_difference_is_reported_with_its_offset_on_the_volume():
    with pytest.raises(Failure, match=f"at byte {CHUNK} begins with 78, not 00"):
        compare("v", bytes(MIB) + b"x", bytes(MIB + 1), window=MIB)


def test_a_copy_must_be_a_state_that_the_volume_had():
    history = History(b"aa", CHUNK)
    history.writes += [(0, b"b"), (1, b"c")]
    assert [history.has(copy) for copy in (b"aa", b"ba", b"bc", b"ac")] == [True, True, True, False]
