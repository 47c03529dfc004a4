"""Reseeds libraries after a fork, with what `libevrpc serve` has noted of their imports."""

import contextlib
import copy
import importlib.util
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType

from libevrpc.server.processes.fork_safety import thread_ids

_IDLE_AT_IMPORT = ("onnxruntime", "polars")
"""The import of these starts threads for housekeeping, and a forked child works without them. The
threads that compute start with the first session or query."""
_RANDOM_ENTROPY_MIN = 2**96
"""NumPy draws 128 bits if it has no seed (numpy.random.SeedSequence, `pool_size`)."""
_TWISTER_WORDS = 624
"""A Mersenne Twister makes so many numbers at once (numpy.random.MT19937, "State and Seeding")."""
_SEARCHED_BLOCKS = 256
_SEARCHES_MAX = 2048
"""The search for a state covers 300 million numbers, which takes about a second."""


class Libraries:
    """Watches the imports of libraries, and reseeds them in a forked child. Main thread only.

    Attributes:
        idle_threads: the ids of native threads that a forked child does not need.
    """

    def __init__(self) -> None:
        self.idle_threads: set[int] = set()
        self._torch_seed: int | None = None  # PyTorch has drawn it at its import.

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Note the imports within the block."""
        finder = _Watcher(("torch", *_IDLE_AT_IMPORT), self._import)
        sys.meta_path.insert(0, finder)
        try:
            yield
        finally:
            if finder in sys.meta_path:
                sys.meta_path.remove(finder)

    def _import(self, module: ModuleType, execute: Callable[[], object]) -> None:
        before = thread_ids()
        execute()
        if module.__name__ in _IDLE_AT_IMPORT:
            self.idle_threads |= thread_ids() - before
        elif hasattr(module, "initial_seed"):
            self._torch_seed = module.initial_seed()

    def reseed(self) -> list[str]:
        """Give new seeds to the global generators that the program has not seeded. In a child.

        Python does that for its own module `random`.

        Returns:
            The names of the libraries whose generators keep the state of the parent.
        """
        kept = []
        if numpy_random := sys.modules.get("numpy.random"):
            if _has_random_seed(numpy_random):
                numpy_random.seed()
            else:
                kept.append("NumPy")
        if (torch := sys.modules.get("torch")) and self._torch_seed is not None:
            if torch.initial_seed() == self._torch_seed:
                torch.seed()
            else:
                kept.append("PyTorch")
        return kept


def _has_random_seed(numpy_random: ModuleType) -> bool:
    """Return True if the state of NumPy's global generator follows from a seed that NumPy drew.

    Watching the calls of `seed` would not do: Numba knows NumPy's functions by their identity.
    """
    generator = numpy_random.get_bit_generator()
    sequence = getattr(generator, "seed_seq", None)  # `numpy.random.seed` removes it.
    entropy = getattr(sequence, "entropy", None)
    if not (isinstance(entropy, int) and entropy >= _RANDOM_ENTROPY_MIN):
        return False
    if type(generator) is not numpy_random.MT19937:
        return True
    # `set_state` keeps the sequence, so look for the next numbers among those that it leads to.
    first, present = type(generator)(sequence), copy.deepcopy(generator)
    for each in (first, present):
        each.random_raw(_TWISTER_WORDS - each.state["state"]["pos"])
    wanted = present.random_raw(2)
    blocks = (first.random_raw((_SEARCHED_BLOCKS, _TWISTER_WORDS)) for _ in range(_SEARCHES_MAX))
    return any((each[:, :2] == wanted).all(axis=1).any() for each in blocks)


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
