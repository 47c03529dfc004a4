"""Make imports of `grpc` find the stand-in beside this file, however `sys.path` changes later.

Programs such as pytest put the folder of the real package first. The stand-in also works alone,
where an agent's `sitecustomize` comes before this one and runs no other.

Any Python 3 that the command starts may import this file, with or without libevrpc.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_file_location

_STAND_IN = os.path.join(os.path.dirname(os.path.abspath(__file__)), "grpc.py")


def _holds_a_stand_in(folder: object) -> bool:  # another copy of libevrpc may have added its own
    return os.path.normpath(str(folder)).endswith(os.path.join("libevrpc", "cli", "preload"))


class _StandInFinder:
    """A finder for `sys.meta_path`, and for this folder, where it hides all other files."""

    def find_spec(
        self, name: str, path: object = None, target: object = None
    ) -> "ModuleSpec | None":
        """Return the stand-in as a package with grpcio's modules, if there is such a package."""
        if name != "grpc":
            return None
        real = PathFinder.find_spec(
            name, [each for each in sys.path if not _holds_a_stand_in(each)]
        )
        if real is None or real.origin is None:
            return None
        folders = real.submodule_search_locations
        return spec_from_file_location(name, _STAND_IN, submodule_search_locations=folders)

    def find_module(self, name: str, path: object = None) -> None:
        """Return None. `pkg_resources` of setuptools 59 asks this after `find_spec`."""


def _take_over() -> None:
    finder = _StandInFinder()
    # The folder stays in `sys.path`, of which some programs make their children's `PYTHONPATH`.
    for each in filter(_holds_a_stand_in, sys.path):
        sys.path_importer_cache[each] = finder
    # The hooks of agents come earlier in the list, and must see the import.
    place = sys.meta_path.index(PathFinder) if PathFinder in sys.meta_path else len(sys.meta_path)
    sys.meta_path.insert(place, finder)


def _run_hidden_module() -> None:
    """Run the `sitecustomize` that this one hides, such as an agent's or that of the system."""
    own = sys.modules.pop(__name__)
    try:
        import_module(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    _take_over()
    _run_hidden_module()
