"""Compare our HTTP/2 with the libraries h2 and hpack. Each trial raises if it finds a fault."""
