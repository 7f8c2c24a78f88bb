"""``torchft-plus verify``: runs a command with and without kills, and compares what the runs wrote (docs/verify.md)."""
