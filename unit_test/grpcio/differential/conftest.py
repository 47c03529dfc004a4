from unit_test.support.grpcio_servers import no_leak  # noqa: F401 - a fixture
