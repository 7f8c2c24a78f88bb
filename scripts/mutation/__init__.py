"""Mutation testing: would a test notice if this line were wrong? See docs/contributing.md."""
