"""Short forms for commands that are built in several places."""

from __future__ import annotations

from collections.abc import Sequence

from torchft_plus.pb import peer_pb2 as pb


def fatal(reason: str, status: int = 0) -> pb.Command:
    """Build the command that ends this group. Its ranks exit with ``status``, or raise if that is 0."""
    return pb.Command(fatal=pb.FatalCommand(reason=reason, status=status))


def commits(
    command: pb.CommitCommand, states: Sequence[pb.ReaderState], ranks: int
) -> tuple[pb.Command, ...]:
    """Return a copy of ``command`` for each group rank, with only that rank's reader states."""
    each = tuple(pb.Command(commit=command) for _ in range(ranks))
    for state in states:
        each[state.group_rank].commit.reader_states.append(state)
    return each
