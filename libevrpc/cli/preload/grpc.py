"""Stand in for the package `grpc` until it is imported: then become it, and call `install`.

A `sitecustomize` module alone would not do. Agents put their own before it, and OpenTelemetry's
runs no other. This module is part of the import of `grpc`, so it precedes any agent's wrappers, and
costs a program without gRPC nothing.

Any Python 3 that the command starts may import this file, with or without libevrpc.
"""


def _become_grpcio() -> None:
    import os
    import sys
    from importlib.machinery import PathFinder

    def holds_a_stand_in(folder: str) -> bool:  # another copy of libevrpc may have added its own
        return os.path.normpath(folder).endswith(os.path.join("libevrpc", "cli", "preload"))

    folders = [each for each in sys.path if not holds_a_stand_in(str(each))]
    spec = PathFinder.find_spec("grpc", folders)
    if spec is None or spec.loader is None:
        raise ModuleNotFoundError("No module named 'grpc'", name="grpc")
    # The module object stays the same, because import hooks of agents already hold it.
    module = sys.modules["grpc"]
    vars(module).update(
        __spec__=spec,
        __loader__=spec.loader,
        __package__=spec.parent,
        __path__=spec.submodule_search_locations,
        __file__=spec.origin,
        __cached__=spec.cached,
    )
    del vars(module)[_become_grpcio.__name__]
    spec.loader.exec_module(module)
    if not hasattr(module, "insecure_channel"):  # another package of this name
        return
    try:
        from libevrpc.grpc.installation import install
    except (ImportError, SyntaxError) as error:
        text = "libevrpc run: {} keeps grpcio, because it cannot import libevrpc: {}\n"
        sys.stderr.write(text.format(sys.executable, error))
    else:
        install()
        if os.environ.get("LIBEVRPC_RUN_VERBOSE"):
            sys.stderr.write("libevrpc run: process " + str(os.getpid()) + " uses libevrpc\n")


if __name__ == "grpc":
    _become_grpcio()
