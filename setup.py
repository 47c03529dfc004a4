"""What setup.cfg has no option for: the data plane in C, a description, an empty build folder.

setuptools puts all of `build/lib` into a wheel, also modules that have long been renamed.
"""

import os
import re
import shutil
import sys
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py

FOLDER = Path("libevrpc/native")
# The other files rely on the GIL; see native.h.
WITHOUT_GIL = "frames.c", "hpack.c", "http2.c", "module.c"
IS_FREE_THREADED = "t" in getattr(sys, "abiflags", "")
PLANE = Extension(
    "libevrpc.native._native",
    [
        str(path)
        for path in sorted(FOLDER.glob("*.c"))
        if path.name in WITHOUT_GIL or not IS_FREE_THREADED
    ],
    depends=[f"{FOLDER}/native.h"],
    libraries=["m"],
    optional=True,
)


class FreshBuild(build_py):
    """Collects the modules in an empty folder."""

    def run(self) -> None:
        """Empty the folder, then build as usual."""
        if not self.editable_mode:
            shutil.rmtree(self.build_lib, ignore_errors=True)
        super().run()


def has_data_plane() -> bool:
    """Return False if the extension cannot run here, or LIBEVRPC_BUILD_PURE asks for none."""
    return sys.platform == "linux" and os.environ.get("LIBEVRPC_BUILD_PURE") != "1"


def description() -> str:
    """Return the README without its relative links, which would be dead on a package index."""
    readme = Path("README.md").read_text(encoding="utf-8")
    return re.sub(r"!?\[([^][]+)\]\([^():]+\)", r"\1", readme)


setup(
    cmdclass={"build_py": FreshBuild},
    ext_modules=[PLANE] if has_data_plane() else [],
    long_description=description(),
)
