"""What the integrations of all frameworks share. Nothing here is public."""
