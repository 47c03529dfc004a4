"""The folder that `libevrpc run` puts first on `PYTHONPATH`. It must hold no module but `grpc`."""
