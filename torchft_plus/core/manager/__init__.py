"""The native Manager and its components."""
