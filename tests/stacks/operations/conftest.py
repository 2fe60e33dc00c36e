from pathlib import Path


def pytest_addoption(parser):
    parser.addoption("--seeds", default="1,2,3", help="separated by commas; multiples of 3 have containers (default: %(default)s)")
    parser.addoption("--steps", type=int, default=40, help="length of each plan (default: %(default)s)")
    parser.addoption("--jobs", type=int, default=3, help="number of concurrent trials (default: %(default)s)")
    parser.addoption("--replay", type=Path, metavar="FILE", help="run a saved plan instead of seeds")
    parser.addoption("--shrink", type=Path, metavar="FILE", help="drop steps from a saved plan while it still fails")
    parser.addoption("--release", metavar="COMMIT", help="test a released version instead of $STARLING_BIN, without upgrades")
