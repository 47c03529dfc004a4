"""The parts of `libevrpc dev`, which runs a center and one `libevrpc serve` for each service."""
