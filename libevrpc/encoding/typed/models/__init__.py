"""Reads and writes values with Pydantic. Imported only where a hint or a value needs it."""
