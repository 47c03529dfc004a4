"""Make imports of `grpc` find the stand-in beside this file, however `sys.path` changes later.

Programs such as pytest put the folder of the real package first. The stand-in also works alone,
where an agent's `sitecustomize` comes before this one and runs no other.

Any Python 3 that the command starts may import this file, with or without libevrpc.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder

_FOLDER = os.path.dirname(os.path.abspath(__file__))


def _holds_a_stand_in(folder: object) -> bool:  # another copy of libevrpc may have added its own
    return os.path.normpath(str(folder)).endswith(os.path.join("libevrpc", "cli", "preload"))


class _StandInFinder:
    """A finder for `sys.meta_path`."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        """Return the stand-in as a package with grpcio's modules; None for any other name."""
        if name != "grpc":
            return None
        real = PathFinder.find_spec(
            name, [each for each in sys.path if not _holds_a_stand_in(each)]
        )
        spec = real and PathFinder.find_spec(name, [_FOLDER])
        if real is not None and spec is not None:
            spec.submodule_search_locations = real.submodule_search_locations
        return spec


def _run_hidden_module() -> None:
    """Run the `sitecustomize` that this one hides, such as an agent's or that of the system."""
    own = sys.modules.pop(__name__)
    sys.path[:] = [each for each in sys.path if not _holds_a_stand_in(each)]
    try:
        import_module(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)
        sys.path.insert(0, _FOLDER)  # some programs make the `PYTHONPATH` of their children of this


if __name__ == "sitecustomize":
    # The hooks of agents come earlier in the list, and must see the import.
    _place = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else len(sys.meta_path)
    sys.meta_path.insert(_place, _StandInFinder)
    _run_hidden_module()
