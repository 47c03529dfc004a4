"""What `libevrpc serve` notes about libraries while they are imported, for a later fork."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType

import psutil

_IDLE_AT_IMPORT = ("onnxruntime", "polars")
"""The import of these starts threads for housekeeping, and a forked child works without them. The
threads that compute start with the first session or query."""
_NUMPY_SEEDERS = ("seed", "set_state", "set_bit_generator")


class Libraries:
    """See the module. Main thread only.

    Attributes:
        idle_threads: the ids of native threads that a forked child does not need.
    """

    def __init__(self) -> None:
        self.idle_threads: set[int] = set()
        self._torch_seed: int | None = None  # PyTorch has drawn it at its import.
        self._numpy_is_seeded = False
        self._restore = contextlib.ExitStack()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Note the imports within the block."""
        finder = _Watcher(("torch", "numpy.random", *_IDLE_AT_IMPORT), self._import)
        if numpy_random := sys.modules.get("numpy.random"):
            self._watch_seeders(numpy_random)
        sys.meta_path.insert(0, finder)
        try:
            with self._restore:
                yield
        finally:
            if finder in sys.meta_path:
                sys.meta_path.remove(finder)

    def _import(self, module: ModuleType, execute: Callable[[], object]) -> None:
        before = thread_ids()
        execute()
        if module.__name__ in _IDLE_AT_IMPORT:
            self.idle_threads |= thread_ids() - before
        elif module.__name__ == "numpy.random":
            self._watch_seeders(module)
        elif hasattr(module, "initial_seed"):
            self._torch_seed = module.initial_seed()

    def _watch_seeders(self, numpy_random: ModuleType) -> None:
        """Note the calls that seed NumPy. Unlike PyTorch's, its state does not show them."""

        def watched(function: Callable[..., object]) -> Callable[..., object]:
            @functools.wraps(function)
            def seed(*arguments: object, **keywords: object) -> object:
                values = (*arguments, *keywords.values())
                self._numpy_is_seeded = any(each is not None for each in values)
                return function(*arguments, **keywords)

            return seed

        for name in _NUMPY_SEEDERS:
            if (function := getattr(numpy_random, name, None)) is not None:
                setattr(numpy_random, name, watched(function))
                self._restore.callback(setattr, numpy_random, name, function)

    def reseed(self) -> None:
        """Give new seeds to the global generators that the program has not seeded. In a child.

        Python does that for its own module `random`.
        """
        torch = sys.modules.get("torch")
        if torch and self._torch_seed is not None and torch.initial_seed() == self._torch_seed:
            torch.seed()
        if (numpy_random := sys.modules.get("numpy.random")) and not self._numpy_is_seeded:
            numpy_random.seed()


def thread_ids() -> set[int]:
    """Return the kernel's ids of all threads of this process."""
    return {each.id for each in psutil.Process().threads()}


class _Watcher:
    """Lets the other finders find some modules, and passes their execution through `around`."""

    def __init__(
        self, names: Sequence[str], around: Callable[[ModuleType, Callable[[], object]], None]
    ) -> None:
        self._names = set(names)
        self._around = around

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in self._names or target is not None:
            return None
        self._names.remove(name)
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._names.add(name)
        # Such a loader belongs to this one module. Others may be shared.
        if spec is not None and type(loader := spec.loader) is SourceFileLoader:

            def execute(module: ModuleType) -> None:
                del vars(loader)["exec_module"]
                self._around(module, lambda: loader.exec_module(module))

            vars(loader)["exec_module"] = execute
        return spec
