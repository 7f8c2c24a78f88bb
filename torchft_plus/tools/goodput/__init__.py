"""Models a run's goodput at a given failure rate, for this system and for checkpoint-restart and torchft-like policies.

The command is ``torchft-plus simulate``. docs/benchmarks.md has results and the main assumptions.

Failures hit all groups at the same rate, including one that is restarting, which then starts over. A restart takes as
long for one group as for all. Our policy and the torchft-like ones load a checkpoint only after a total loss.
"""
