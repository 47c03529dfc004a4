"""One accepted connection of a server: its protocols, its TLS check and its end."""
