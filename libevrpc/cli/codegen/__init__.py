"""Compile .proto files, and write typed stubs for their services."""
