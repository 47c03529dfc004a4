"""The adapter of `lars://`, and the client of a Lars agent."""
