"""Notes what this process has inherited from the program that started it, such as a shell."""

import contextlib
import os

FILES: set[tuple[int, int]] = set()
"""Their devices and inodes, on Linux. A descriptor survives execve(2) only if it is inheritable.
A library in C may make such descriptors too, so those that appear after this import do not count.
"""

with contextlib.suppress(OSError):  # There is no /proc.
    for _descriptor in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # The listing's own descriptor is closed.
            if os.get_inheritable(_descriptor):
                _status = os.fstat(_descriptor)
                FILES.add((_status.st_dev, _status.st_ino))
