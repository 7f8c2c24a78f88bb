"""What the launcher shows of a run, on its console and on its page."""
