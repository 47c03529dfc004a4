"""The adapter of `center://`, and its connections to centers."""
