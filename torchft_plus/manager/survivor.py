"""Lets a rank outlive the failure of its group, with ``launch.restart = "rank"`` (docs/scripts.md)."""

from torchft_plus.core.manager.surviving_rank import run

__all__ = ["run"]
