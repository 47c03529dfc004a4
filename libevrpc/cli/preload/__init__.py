"""The folder that `libevrpc run` puts first on `PYTHONPATH`. Its modules hide those of others."""
