"""Opens and closes readers."""
