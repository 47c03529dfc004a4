"""Which parts of the library run in C in this process."""

from libevrpc import gil, native

IS_ALL_C = native.IN_USE and not gil.IS_FREE_THREADED
"""Loops and calls run in C, and not only the codecs."""
