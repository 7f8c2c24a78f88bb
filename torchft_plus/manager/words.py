"""Short forms for words that are built in several places."""

from __future__ import annotations

from collections.abc import Sequence

from torchft_plus.pb import peer_pb2 as pb


def fatal(reason: str, status: int = 0) -> pb.Word:
    """This group cannot go on; with a ``status`` its processes end with that, and else by an exception."""
    return pb.Word(fatal=pb.WordFatal(reason=reason, status=status))


def commits(word: pb.WordCommit, states: Sequence[pb.ReaderState], ranks: int) -> tuple[pb.Word, ...]:
    """``word`` for each group rank, with the readers' states of that rank only."""
    each = tuple(pb.Word(commit=word) for _ in range(ranks))
    for state in states:
        each[state.group_rank].commit.reader_states.append(state)
    return each
