"""A rank's accelerator: how it is selected, its runtime, and how helper threads use it. See docs/gpus.md."""
