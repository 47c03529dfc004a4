"""The certificates, keys and settings that `libevrpc keygen` writes."""
