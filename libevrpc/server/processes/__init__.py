"""A server's processes: forks, signals, and the parent of several children."""
