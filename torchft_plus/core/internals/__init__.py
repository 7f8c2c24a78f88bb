"""What this package patches, guesses and takes from the internals of others (docs/internals.md). Nothing here is public."""
