"""Clusters of centers in network namespaces, faults, and the records of observers."""
