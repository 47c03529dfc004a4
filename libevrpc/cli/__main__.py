"""Run the program as `python -m libevrpc.cli`."""

import sys

from libevrpc.cli.main import main

sys.exit(main())
