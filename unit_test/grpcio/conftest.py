import pytest

from unit_test.support.grpcio_channels import grpcio_server


@pytest.fixture(scope="module")
def grpcio_kept():
    """Keep grpcio's pollers open: it closes them on its own threads, some time after a test."""
    with grpcio_server():
        yield
