"""The adapter of `http://`, and the table that HTTP registries store."""
