"""The connections between centers, and their keys."""
