"""What the tests of start methods serve. The file `setup` has further code for its import."""

import atexit
import gzip
import multiprocessing
import os
import sys
import tempfile
import threading
import zipfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import libevrpc

IMPORTED_IN = os.getpid()
VERSION = 1
Path(f"imported-{IMPORTED_IN}").touch()
if Path("setup").exists():
    exec(Path("setup").read_text())


class Model:
    @libevrpc.lifespan
    def live(self):
        Path(f"starting-{os.getpid()}").touch()
        while Path("wait").exists():
            threading.Event().wait(0.01)
        yield
        Path(f"stopped-{os.getpid()}").touch()

    def who(self):
        is_spawned = os.getpid() == IMPORTED_IN
        return [libevrpc.process_index(), is_spawned, VERSION]

    def tokens(self):
        threading.Event().wait(0.02)
        yield 1

    def evaluate(self, expression):
        return eval(expression)


class Writer:
    """It leaves work and open files to the exit of its process."""

    def __init__(self):
        self._folder = tempfile.TemporaryDirectory(dir=".", prefix="parents")
        self._inherited = open("inherited", "a")  # noqa: SIM115
        self._inherited.write("head\n")
        self._queue = multiprocessing.Queue()
        atexit.register(self._at_exit)

    def _at_exit(self):
        sys.stdout.write(f"{Path(self._folder.name).exists()} {self._queue.get(timeout=5)}\n")

    def write(self):
        def late():
            exiting.wait()
            text.write("late\n")
            self._inherited.write("late\n")
            self._queue.put("queued")

        exiting = threading.Event()
        threading._register_atexit(exiting.set)  # noqa: SLF001 - it runs before threads are joined
        text = gzip.open("own.gz", "wt")  # noqa: SIM115
        self._own = [
            text,
            tempfile.TemporaryDirectory(dir=".", prefix="own"),
            ThreadPoolExecutor(1),
        ]
        self._own[-1].submit(late)
        self._own.append(zipfile.ZipFile("own.zip", "w"))
        self._own[-1].writestr("name", "text")


__all__ = ["ProcessPoolExecutor"]  # for `setup`
