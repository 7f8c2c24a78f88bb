"""Finds hung and slow groups from outside their processes, and collects their stacks."""
