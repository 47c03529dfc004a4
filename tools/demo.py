"""Run the demo; demo/cluster.py describes it."""

import sys

from demo.cluster import main

if __name__ == "__main__":
    sys.exit(main())
