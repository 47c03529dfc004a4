"""The figures, history and pages of a center."""
