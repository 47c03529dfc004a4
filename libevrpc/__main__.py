"""Run the program as `python -m libevrpc`."""

import sys

from libevrpc.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
