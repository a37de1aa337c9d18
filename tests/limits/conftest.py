import resource

import pytest

from tests.limits.servers import Servers, running_gateway, running_node


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    directory = tmp_path_factory.mktemp("limits")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # Some jobs hold thousands of connections.
    with running_node(directory) as node, running_gateway(node) as gateway:
        yield Servers(directory, node, gateway)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
