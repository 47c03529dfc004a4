"""The values of typed services: msgspec reads, validates and writes them by their type hints."""
