"""The parts of the adapters that several torchtitan versions share."""
