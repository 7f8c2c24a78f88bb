"""What a Manager finds out and checks before its first step."""
