"""Check that no files import each other in a circle, not even for types.

python tools/checks/circles.py [PACKAGE ...]     exit 1 and print a circle if there is one

import-linter's contract `acyclic_siblings` compares folders, not files: it reports circles that no
file is part of, and misses those between a package and its own modules.
"""

import graphlib
import sys

import grimp


def find_circle(*packages: str) -> list[str]:
    """Return modules of which each imports the next, ending with the first; empty without any."""
    graph = grimp.build_graph(*packages, cache_dir=None)
    importers = {name: graph.find_modules_that_directly_import(name) for name in graph.modules}
    try:
        graphlib.TopologicalSorter(importers).prepare()
    except graphlib.CycleError as exc:
        return list(exc.args[1])
    return []


if __name__ == "__main__":
    if circle := find_circle(*(sys.argv[1:] or ["libevrpc", "center"])):
        sys.exit("circle of imports: " + " -> ".join(circle))
