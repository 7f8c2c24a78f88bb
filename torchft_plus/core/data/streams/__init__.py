"""Stores a reader's state, and checks a reader that is restored from it."""
