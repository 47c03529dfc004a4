"""How `declared_errors` takes an exception apart, and makes an equal one for the caller."""
