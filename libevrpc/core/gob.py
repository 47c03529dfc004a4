"""gob under its documented name; it lies in `libevrpc.encoding.gob`."""

from libevrpc.encoding.gob import *  # noqa: F403
from libevrpc.encoding.gob import __all__  # noqa: F401
