"""Clients of xDS for tests and measurements: those of grpcio and Node, and a bare stream."""
