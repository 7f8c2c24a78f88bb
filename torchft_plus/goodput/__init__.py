"""Models a run's goodput at a given failure rate, for this system and for checkpoint-restart and torchft-like policies.

``torchft-plus simulate``; docs/simulation.md says what is real, what is modelled and what is assumed.
"""
