from torchft_plus.manager.job.held_values import HeldValues

__all__ = ["HeldValues"]
