"""The threads on which a server runs its handlers."""
