"""The support for training scripts and frameworks. TorchTitan runs without this package (docs/architecture.md)."""
