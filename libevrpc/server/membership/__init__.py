"""A server as a member of a cluster: its registration, readiness and steering."""
