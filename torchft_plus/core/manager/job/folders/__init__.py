"""A checkpoint folder has one owner and one history."""
