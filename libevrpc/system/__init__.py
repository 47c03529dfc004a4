"""All that differs between Linux, macOS and Windows. `base.py` describes the interface."""

import sys
import time

from libevrpc.system.base import System

system: System
if sys.platform == "win32":
    from libevrpc.system.windows import Windows

    system = Windows()
elif sys.platform == "linux" and hasattr(time, "CLOCK_BOOTTIME"):
    from libevrpc.system.linux import Linux

    system = Linux()
else:  # The tests come here on Linux too, by removing its own names from the standard library.
    from libevrpc.system.unix import Unix

    system = Unix()
