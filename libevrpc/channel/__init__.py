"""A client's connections to one server, and the calls that wait on them."""
