"""The parts of the integrations with Lightning's Trainer and Fabric. Nothing here is public."""
