"""The form of the table's entries."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Feature(Enum):
    """A part of the product that checks its own entries. A job never checks those of a feature that it does not use."""

    MANAGER = "every job"
    LOADERS = "a prepared loader"
    HF_STREAMS = "a Hugging Face stream"
    CUDA = "training on GPUs"
    FSDP = "FSDP2"
    ORDERED_NORMS = "a group of more than two GPUs"
    COLLECTIVES = "watching the script's collectives"
    LOSS = "watching the script's loss"
    RANK_RESTART = "restarting single ranks"
    TRANSPORTS = "a checkpoint transport"
    PUBLISHING = "publishing weights"
    TITAN = "TorchTitan"
    UNTESTED_TITAN = "an untested version of TorchTitan"
    TRAINER = "Trainer"
    HUB = "Trainer's push_to_hub"
    ACCELERATE = "Accelerate"
    TRAINER_DEEPSPEED = "DeepSpeed under Trainer"
    DEEPSPEED = "DeepSpeed"
    LIGHTNING = "Lightning's Trainer"
    MANUAL_OPTIMIZATION = "manual optimization"
    ASYNC_CHECKPOINTS = "AsyncCheckpointIO"
    MODEL_PARALLEL = "ModelParallelStrategy"
    FABRIC = "Fabric"
    PATCH_TRAINERS = "--patch-trainers"
    TOOLS = "ms-swift or axolotl in several groups"
    GRPO = "GRPOTrainer"
    TORCHRL_TRAINER = "a TorchRL trainer"
    TORCHRL_WEIGHTS = "CommittedWeights"
    OPENRLHF = "OpenRLHF"


class Names(NamedTuple):
    """Names of one module or class of another package. Each list is separated by spaces."""

    owner: str
    """Either "module" or "module:Class". Name the module that defines the class."""
    has: str = ""
    """Its attributes. "save(step,last)" also requires these parameters."""
    uses: str = ""
    """Names that its code uses or declares, such as the attributes of its instances."""
    calls: str = ""
    """Attributes that its own code must also use, or our replacement would never run."""
    only_fields: str = ""
    """All public fields of a dataclass, if a further one would be a problem."""
    since: tuple[int, ...] = ()
    """The first version of the package in which we need the names."""
    before: tuple[int, ...] = ()
    """The first version in which we no longer do."""


class Entry(NamedTuple):
    """One patch, one guess, or the foreign names that serve one purpose."""

    what: str
    if_wrong: str
    """What would happen to a job if the other package had changed, or if the guess were wrong."""
    files: str
    """The files that do it, relative to ``torchft_plus`` or to the repository."""
    names: tuple[Names, ...] = ()
    checked_by: tuple[Feature, ...] = ()
    falls_back: bool = False
    """The code works without the names, so a missing one gives a warning instead of a refusal."""
    marks: str = ""
    """What else identifies it in the files: a finding of ``tests/support/internals_scan.py``, or else a word of the code."""
