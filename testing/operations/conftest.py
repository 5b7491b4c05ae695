"""The options of the scenarios."""

import os


def pytest_addoption(parser):
    parser.addoption("--clones", type=int, default=2000, help="in the suite lost-site")
    parser.addoption("--days", type=int, default=30, help="in the suite lost-site")
    parser.addoption("--rounds", type=int, default=1, help="in the suite second-site")
    parser.addoption("--pictures", type=os.path.abspath, metavar="DIR",
                     help="take screenshots of the console, and try it with 2,000 real volumes")
    parser.addoption("--make-fixture", action="store_true",
                     help="first write the archive of this version into testing/fixtures")
