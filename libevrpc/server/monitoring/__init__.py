"""What a server reports about itself: statistics, pages and metrics.

monitor.py serves the pages and metrics, and docs.py the page `/docs`. watch.py looks for stuck work
among the running handlers (running.py, stacks.py). digest.py sums up the server's calls and
findings for its reports to the centers.
"""
