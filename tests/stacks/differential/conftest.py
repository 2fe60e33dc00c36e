def pytest_addoption(parser):
    parser.addoption("--seeds", default="1,2,3", help="separated by commas (default: %(default)s)")
    parser.addoption("--jobs", type=int, default=6, help="number of concurrent trials (default: %(default)s)")
