"""The calls of a server: their methods, admission, execution and end."""
