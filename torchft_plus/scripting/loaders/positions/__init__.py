"""Which samples belong to which step and group, and the positions that are committed with a step."""
