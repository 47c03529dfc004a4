"""Reads and writes values with Pydantic, which is loaded only if a hint or a value needs it."""
