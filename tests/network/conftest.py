import pytest

from tests.network.endpoints import NODES


@pytest.fixture(autouse=True)
def closed_nodes():
    yield
    while NODES:
        NODES.pop().close()
