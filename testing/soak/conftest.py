"""The options of the soak test."""


def pytest_addoption(parser):
    add = parser.addoption
    add("--minutes", type=int, default=120, help="without the set-up and the last checks")
    add("--once", action="store_true", help="instead, run each step and each fault once")
    add("--fill", type=int, default=80, choices=range(86), metavar="PERCENT", help="of the disks")
    add("--without", action="append", default=[], metavar="NAME",
        help="leave out a part, a step or a fault; a wrong name lists them all")
    add("--slowness", type=int, default=1, choices=range(1, 21), metavar="N",
        help="for a slow build or machine: N times less IO, and N times as long to wait")
    add("--keep-going", action="store_true", help="repeat a failed command, and fail at the end")
