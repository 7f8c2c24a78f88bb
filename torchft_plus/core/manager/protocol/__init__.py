"""The pure cores of a replica group: they have no I/O, no clock and no threads.

They implement the member's rules in docs/protocol.md, which comments cite by number (M for a rule, P for a promise).
F numbers are the failure schedules in tests/simulation/scenarios.

Start with these modules:

    rank_core       one rank's half of a step, on the training thread
    step_core       the leader's half: it takes events, and returns ``effects`` for the control thread to carry out
    voting          control block, vote and commit. Its docstring explains why a step cannot commit twice
    membership      adopting and fencing quorums
    replica         the head and the open vote, which outlast a quorum
    control_blocks  what all members conclude from a step's blocks

In a large quorum, ``relay`` and ``tally`` carry blocks and votes over the tree of ``topology``.
"""
