"""The certificates, keys and settings that `libevrpc keygen` writes.

cluster.py plans the folders from their members (roster.py), certificates (certificates.py) and
settings (ini.py). changes.py writes all of them or none.
"""
