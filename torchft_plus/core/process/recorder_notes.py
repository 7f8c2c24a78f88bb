"""Settings and results of the recorder that runs in each rank to compare a job with its stock job."""

from __future__ import annotations

import os
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode

from torchft_plus.core.process.verify_orders import stock_group_size

VARIABLE = "TORCHFT_PLUS_RECORDER"
"""Holds the ``RecorderSettings``."""
NOTES = "notes"
"""The key in the launcher's store, or the prefix of the files among the marks of ``verify``. Each line is a JSON object."""
COMPARED_STEPS = 10
"""The losses and gradients of so many steps are compared. Later, training may have amplified rounding errors."""
TOTAL_STEPS = "the number of steps"
"""Among a trainer's settings."""


@dataclass(frozen=True, slots=True)
class RecorderSettings:
    """The instructions for the recorders of one job."""

    seed: int
    """The same in both jobs."""
    groups: int = 1
    patches_trainers: int = 0
    """``launch.patch_trainers``, as 0 or 1. The recorder needs our ``sitecustomize`` also without that."""
    last_step: int = 0
    """The last step that is noted, after which the stock job ends. 0: no limit."""
    port: int = 0
    """Of the store that takes the notes of a rehearsal. 0 under ``verify``, whose ranks write files."""
    host: str = ""
    """Of that store. Empty in the stock job, whose own store it is."""
    secret: str = field(default="", repr=False)
    """Seals the notes in that store, which any client can read and write."""

    def text(self) -> str:
        """Return the value of ``VARIABLE``."""
        return urlencode(asdict(self))

    @classmethod
    def of_process(cls) -> RecorderSettings:
        """Read ``VARIABLE``."""
        values = dict(parse_qsl(os.environ[VARIABLE]))
        host = values.pop("host", "")
        secret = values.pop("secret", "")
        return cls(host=host, secret=secret, **{name: int(value) for name, value in values.items()})


def first_seed() -> int | None:
    """Return the seed that torch has until the script sets one, or None unless this is a rank with a recorder.

    The ranks get different seeds, as they would by chance.
    """
    if not (os.environ.get(VARIABLE) and os.environ.get("RANK")):
        return None
    group = 0 if stock_group_size() else int(os.environ.get("REPLICA_ID", "0").rpartition("_")[2])
    return (
        RecorderSettings.of_process().seed + group * int(os.environ["WORLD_SIZE"]) + int(os.environ["RANK"])
    )


class BatchFingerprint(NamedTuple):
    """Identifies a batch. Floating-point numbers may have been computed, so they are compared up to rounding."""

    exact: str
    """A digest of the shapes, integers and text. Empty if nothing in the batch could be read."""
    checksum: float = 0.0
    """A sum of the floating-point numbers, with a weight for each position."""
    norm: float = 0.0


@dataclass(slots=True)
class StepNote:
    """One rank's part in one step. The sums over parameters are scaled so that their mean over the ranks is the model's."""

    step: int
    identity: str
    """A later note with the same identity replaces this one."""
    ranks: int = 1
    """How many ranks must report this step."""
    batches: list[BatchFingerprint] = field(default_factory=list[BatchFingerprint])
    loss: float | None = None
    """This rank's term of the job's loss."""
    unclipped_norm: float | None = None
    """The gradient's norm, if it was clipped by that."""
    gradient_squares: float | None = 0.0
    """Of the gradient that the optimizers receive. None if it is not yet summed over the ranks."""
    parameters: int = 0
    weight_sum: float = 0.0
    weight_squares: float = 0.0
    """The weights are measured only in a process's first step."""
    rates: list[float] = field(default_factory=list[float])
    is_coarse: bool = False
    """The step has computed with 16 bits or on a GPU, so its rounding errors are large."""
    draws_unseeded: bool = False
    """A global generator was used between the forwards, where the jobs are not seeded alike."""

    @classmethod
    def of(cls, values: dict[str, Any]) -> StepNote:
        """Invert ``asdict`` and JSON."""
        note = cls(**values)
        note.batches = [BatchFingerprint(*batch) for batch in note.batches]
        return note
