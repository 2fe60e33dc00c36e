import pytest
from mesh import Mesh
from testnet.installing import install_packages


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    install_packages("nginx", "patroni", "python3-etcd")
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        yield mesh
