"""Which launches belong to one training, and how their settings differ."""
