"""Checks real GPUs and their collectives: ``python -m torchft_plus.gpu_check`` (docs/gpus.md)."""
