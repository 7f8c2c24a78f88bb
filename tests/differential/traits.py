"""What a case consists of, and how a seed draws one.

To add a trait, add a field to ``Case``, read it in ``jobs/``, and say in ``_NEEDS`` where it applies. To add a condition or a
fault, add its name here and a function of that name to ``disturbances.py``.
"""

from __future__ import annotations

import dataclasses
import random
from dataclasses import dataclass

from differential.jobs import VARIANTS

TRAINERS = ("trainer", "patched_trainer")
LIGHTNINGS = ("lightning", "patched_lightning")
FRAMEWORKS = (*TRAINERS, "accelerate", *LIGHTNINGS, "fabric")
FRONT_ENDS = ("plain", "titan", *FRAMEWORKS)
_OWN_LOOPS = ("plain", "accelerate", "fabric")
READS_FILES = ("webdataset", "litdata")
ZERO = ("zero0", "zero1", "zero2", "zero3")
SPLITS_MODEL = ("tensor", "pipeline", "interleaved", "expert", "context")
PAUSES = ("storage_pause", "gil_pause", "sigstop")
RESTARTS_ONE = ("kill", "kills", "hang")
LEAVES = ("stop", "time_limit", "sigterm", "stop_in_hang")
RESTARTS_ALL = (*LEAVES, "total_loss")


def _trait(*values, of_stock_job=True):
    """The first value is the simplest, to which a failure shrinks. A repeated value is drawn more often."""
    return dataclasses.field(default=values[0], metadata={"values": values, "of_stock_job": of_stock_job})


@dataclass(frozen=True)
class Case:
    """A job, and what happens to it."""

    front_end: str = _trait(*FRONT_ENDS)
    ranks: int = _trait(1, 2)
    """In each group."""
    parallel: str = _trait("ddp", "ddp", "fsdp2", "fsdp2", *ZERO, *SPLITS_MODEL)
    """How the ranks of a group work together. "pipeline" has the schedule 1F1B, and "expert" includes FSDP2."""
    offload: bool = _trait(False, True)
    """Whether DeepSpeed keeps the optimizer on the CPU."""
    precision: str = _trait("float32", "float32", "bf16")
    accumulate: int = _trait(1, 2)
    lora: bool = _trait(False, True)
    workers: int = _trait(0, 1)
    data: str = _trait("map", "stream")
    best_model: bool = _trait(False, True)
    buffers: bool = _trait(False, True)
    hook: str = _trait("none", "none", "none", "none", "unfreeze", "attribute")
    """What the script changes once, early in the run."""
    device: str = _trait("cpu", "cpu", "cuda")
    batch: str = _trait("constant", "constant", "wait", "elastic", of_stock_job=False)
    """The run's mode. The run file names it only if it is not the default: see ``names_batch``."""
    condition: str = _trait(
        *("none", "none", "slow_close", *PAUSES, "late_rank", "very_late_rank"),
        of_stock_job=False,
    )
    fault: str = _trait("none", *RESTARTS_ONE, *RESTARTS_ALL, "dead_link", of_stock_job=False)
    """No seed draws "dead_link"."""
    asks_to_resume: bool = _trait(True, False, of_stock_job=False)
    """Whether the script loads its newest checkpoint. If not, a restarted group has no optimizer state to receive into."""
    paused: str = _trait("everything", "each_group", "one_rank", of_stock_job=False)
    """Whom a condition of ``PAUSES`` strikes. "each_group" is one rank of each."""
    moment: str = _trait("step", "start", "save", "recovery", of_stock_job=False)
    pause_s: int = _trait(8, 8, 8, 45, 150, of_stock_job=False)
    """Longer than a heartbeat, a build and the watchdog's short limit may take. The stock job would wait for 30 minutes."""
    hidden_state: bool = _trait(False, False, False, True)
    """The script changes the forward once, in a way that no restarted group can receive. That group must stay out."""
    shuffle_buffer: bool = _trait(False, True)
    """The stream is Hugging Face's, and is shuffled by a buffer that its ``state_dict`` leaves out."""
    groups: int = _trait(2, 3)
    """With three, two survivors can share the work of an absent group."""
    reader: str = _trait("torch", "torch", *READS_FILES, "torchdata", "one_buffer")
    """The library that reads the data. "one_buffer" is torch's loader, with a collator that refills the same tensors."""
    sets_epoch: bool = _trait(False, True)
    """The order follows ``set_epoch``, which the script or its framework calls."""
    penalty: bool = _trait(False, True, True)
    """The loss of a step's last micro-batch has another term."""
    holds_scheduler: bool = _trait(False, True)
    """An object of the script holds the prepared scheduler, and is registered for other state."""
    curriculum: bool = _trait(False, True)
    """A callback switches the live dataset to other samples, early in the run."""
    spelling: str = _trait("inline", "method", "property", "helper", "getattr", "main")
    """How the script writes the four traits above: see ``spellings.py``. "main" also ends with ``sys.exit(main())``."""
    other_files: bool = _trait(False, True)
    """The folders begin with another run's files: see ``other_runs.py``."""
    clears_output: bool = _trait(False, False, True)
    """Rank 0 of the script empties the output folder when it starts."""
    other_job: str = _trait(*["none"] * 6, *["before"] * 4, "beside")
    """A second job in the working folder. It has finished in the same output folder, or runs meanwhile with its own."""
    rocm: bool = _trait(False, True)
    """The fake devices act as AMD's, with RCCL."""
    audits: bool = _trait(False, True, of_stock_job=False)
    """The groups audit each other, and share the states of their readers, in every second step."""
    validates: bool = _trait(False, True)
    """TorchTitan validates, and writes its structured log, its config and on CPUs its traces. A kill strikes a validation."""
    carries_state: bool = _trait(False, False, True, of_stock_job=False)
    """The run file forces every recovery over the communicator. With three groups, a kill also strikes a donor within it."""
    masked: bool = _trait(False, True)
    """Some labels do not count, so the ranks have unequal numbers of tokens. TorchTitan and Trainer divide by their sum."""
    nan: bool = _trait(False, False, True, of_stock_job=False)
    """One backward of one rank of group 1 gives NaN, early in the run, although its batch is good."""
    idle_parameters: bool = _trait(False, True)
    """One trainable layer never gets a gradient, and another gets its first after a checkpoint has been written."""
    windows: str = _trait("none", "diloco", "streaming", "local_sgd")
    """The job is stopped twice and then loses all groups, and ``jobs/outer_loop.py`` is its oracle. No seed draws this."""
    from_stock_checkpoint: bool = _trait(False, True, of_stock_job=False)
    """Both jobs resume from a checkpoint of the stock job: see ``moving.py``. No seed draws this."""
    near_the_end: bool = _trait(False, True, of_stock_job=False)
    """The killed group is admitted again at the end of the last step, or dies in the last validation. No seed draws this."""
    rounds_attention: bool = _trait(False, True)
    """A float32 job on a GPU keeps TorchTitan's own attention, which rounds to bf16. No seed draws this."""
    variant: str = _trait(*VARIANTS)
    """The script trains in an unusual way. No seed draws this: ``test_variants.py`` lists the cases."""

    @property
    def world_size(self):
        """That of the stock job."""
        return self.groups * self.ranks

    def needs_frameworks(self):
        """Return whether the job runs in the frameworks' environment, which also has the data libraries."""
        return self.front_end in FRAMEWORKS or self.reader in READS_FILES

    def queue(self):
        """Return an xdist group. Its cases share a worker, and with it their imports."""
        if self.needs_frameworks():
            return "frameworks" if self.device == "cpu" else "frameworks-cuda"
        if self.device == "cuda":
            return "rocm" if self.rocm else "cuda"
        return self.front_end

    def spelled_traits(self):
        """Return the names of the traits whose code the spelling changes in this case."""
        names = [name for name in ("penalty", "holds_scheduler", "curriculum") if getattr(self, name)]
        if self.sets_epoch and (self.data == "map" or self.front_end in LIGHTNINGS):
            names.append("sets_epoch")
        return names

    def has(self, **traits):
        """Return whether each trait has the given value, or one of the given tuple."""
        return all(
            getattr(self, name) in (wanted if isinstance(wanted, tuple) else (wanted,))
            for name, wanted in traits.items()
        )

    def names_autosave(self):
        """Return whether the run file sets ``fault_tolerance.autosave`` to a folder.

        The manual recommends this for scripts that do not load a checkpoint, or cannot save one when the
        job is stopped.
        """
        if self.has(fault=LEAVES):
            return not self.asks_to_resume or self.has(front_end=("accelerate", "fabric"))
        return self.has(fault="total_loss", asks_to_resume=False) and not self.front_end.startswith(
            "patched_"
        )

    def names_batch(self):
        """Return whether the run file sets ``fault_tolerance.batch``. A loop that allows no constant batch waits unasked."""
        waits_unasked = self.has(front_end=_OWN_LOOPS) or self.variant == "gan"
        return self.batch == "elastic" or (self.batch == "wait" and not waits_unasked)

    def shortens_steps(self):
        """Return whether the run has asked for short steps, and takes some. It is exact only until the first."""
        return self.has(batch="elastic", fault=RESTARTS_ONE)

    def is_possible(self, trait=None):
        """With ``trait``, check only the rules that name it."""
        return all(self.has(**needed) for given, needed in _NEEDS_OF.get(trait, _NEEDS) if self.has(**given))

    def stock_job(self):
        """Return the case without the traits that only our run has."""
        kept = {name: getattr(self, name) for name, one in _FIELDS.items() if one.metadata["of_stock_job"]}
        if self.other_files or self.other_job == "before":
            kept["asks_to_resume"] = self.asks_to_resume
        return Case(**kept | {"front_end": self.front_end.removeprefix("patched_")})

    def neighbour(self):
        """Return the job of ``other_job``, which trains another model."""
        hook = "none" if self.hook == "attribute" else "attribute"
        shared = ("front_end", "ranks", "parallel", "device", "rocm", "other_job")
        return Case(**{name: getattr(self, name) for name in shared}, hook=hook)

    def words(self):
        """Return ``trait=value`` for each trait that is not at its simplest."""
        return [f"{name}={value}" for name, value in vars(self).items() if value != VALUES[name][0]]

    def simpler(self):
        """Yield the possible cases in which one more trait is at its simplest."""
        for name, value in reversed(vars(self).items()):
            other = dataclasses.replace(self, **{name: VALUES[name][0]})
            if value != VALUES[name][0] and other.is_possible():
                yield other


_FIELDS = {one.name: one for one in dataclasses.fields(Case)}
VALUES = {name: one.metadata["values"] for name, one in _FIELDS.items()}
_NOT_DRAWN = ("windows", "from_stock_checkpoint", "near_the_end", "rounds_attention", "variant")
DRAWN = {name: values for name, values in VALUES.items() if name not in _NOT_DRAWN}
DRAWN["fault"] = tuple(one for one in VALUES["fault"] if one != "dead_link")

_LAYOUT = ("ranks", "groups", "device", "rocm")
_NO_GROUP_IS_LEFT_OUT = {
    "condition": ("none", "late_rank", "gil_pause", "sigstop"),
    "paused": ("everything", "each_group"),
    "moment": "step",
}
_NEEDS = [
    # A case with the first traits needs the second. Without a comment, the job has no such setting, or the manual refuses it.
    # Of the traits in a row, the one that ``Case`` lists last must be possible at its simplest value.
    (
        {"parallel": "fsdp2"},
        {"ranks": 2, "front_end": ("plain", "titan", *TRAINERS, "accelerate", *LIGHTNINGS)},
    ),
    ({"parallel": ZERO}, {"front_end": (*TRAINERS, "accelerate")}),
    ({"parallel": SPLITS_MODEL}, {"ranks": 2, "front_end": "titan"}),
    # On a single CPU, ZeRO-3's gathered weights share one storage, of which Accelerate saves only the first.
    ({"parallel": "zero3"}, {"ranks": 2}),
    ({"offload": True}, {"parallel": ZERO[1:]}),
    # The adapters name a Llama's layers.
    ({"lora": True}, {"parallel": tuple(one for one in VALUES["parallel"] if one != "expert")}),
    ({"workers": 1}, {"front_end": ("plain", *FRAMEWORKS)}),
    ({"data": "stream"}, {"front_end": ("plain", "titan", *TRAINERS, "accelerate", *LIGHTNINGS)}),
    ({"best_model": True}, {"front_end": (*TRAINERS, *LIGHTNINGS)}),
    ({"buffers": True}, {"front_end": ("plain", *FRAMEWORKS)}),
    ({"buffers": True, "parallel": ("fsdp2", *ZERO)}, {"precision": "float32"}),
    # Under FSDP2 each rank has its own buffers, and a sharded checkpoint takes each from any rank.
    ({"buffers": True, "parallel": "fsdp2"}, {"front_end": ("plain", *TRAINERS)}),
    ({"hook": "unfreeze"}, {"front_end": ("plain", *FRAMEWORKS), "parallel": "ddp", "lora": False}),
    ({"batch": "elastic"}, {"front_end": "titan"}),
    # Whether a short pause of one group costs this mode a batch depends on the timing.
    ({"batch": "elastic"}, _NO_GROUP_IS_LEFT_OUT),
    # After a slow save the writer gets no batches for about ten steps, which leaves too few for two kills.
    ({"front_end": LIGHTNINGS, "condition": "slow_close", "fault": "kills"}, {"batch": "wait"}),
    (
        {"asks_to_resume": False},
        {"front_end": ("plain", *FRAMEWORKS), "fault": (*RESTARTS_ONE, *RESTARTS_ALL)},
    ),
    # Only these resume from their own checkpoints unasked. An autosave follows those of the others by a step.
    ({"asks_to_resume": False, "fault": "total_loss"}, {"front_end": (*TRAINERS, *LIGHTNINGS)}),
    # All processes share the storage.
    ({"paused": ("each_group", "one_rank")}, {"condition": ("gil_pause", "sigstop")}),
    ({"moment": ("start", "save", "recovery")}, {"condition": PAUSES}),
    # The run has too few steps for more recoveries.
    ({"moment": "recovery"}, {"fault": "none"}),
    ({"moment": "save"}, {"fault": ("none", "kill", *RESTARTS_ALL)}),
    ({"pause_s": (45, 150)}, {"condition": PAUSES, "ranks": 2, "fault": "none"}),
    # A resumed stock job would lose that state too, and only a constant batch has the proof.
    ({"hidden_state": True}, {"fault": "kill", "condition": "none", "batch": "constant"}),
    ({"shuffle_buffer": True}, {"data": "stream", "front_end": ("plain", *FRAMEWORKS)}),
    # The run has too few steps for three recoveries.
    ({"fault": "kills"}, {"groups": 2}),
    ({"reader": READS_FILES}, {"data": "stream", "shuffle_buffer": False}),
    ({"reader": "webdataset"}, {"front_end": ("plain", *FRAMEWORKS)}),
    # Accelerate replaces a loader by its own, which reads ahead.
    ({"reader": ("litdata", "torchdata", "one_buffer")}, {"front_end": ("plain", *LIGHTNINGS, "fabric")}),
    # litdata's order depends on the number of hosts, which it derives from the GPUs that a process can see.
    ({"reader": "litdata"}, {"device": "cpu"}),
    # Workers read ahead, and so does Lightning in a stream. The stock job would lose batches too.
    ({"reader": "one_buffer"}, {"workers": 0}),
    ({"reader": "one_buffer", "data": "stream"}, {"front_end": "plain"}),
    ({"sets_epoch": True}, {"front_end": ("plain", *FRAMEWORKS), "shuffle_buffer": False}),
    ({"sets_epoch": True, "data": "map"}, {"front_end": "plain"}),
    ({"reader": READS_FILES}, {"sets_epoch": False}),
    ({"penalty": True}, {"front_end": (*TRAINERS, *LIGHTNINGS), "accumulate": 2}),
    ({"holds_scheduler": True}, {"front_end": ("plain", "accelerate")}),
    # A worker has a copy of the dataset, which no callback reaches.
    ({"curriculum": True}, {"front_end": ("plain", *FRAMEWORKS), "workers": 0}),
    # A plain loop exports its models itself, and we do not know those files.
    (
        {"clears_output": True},
        {"front_end": ("titan", *FRAMEWORKS), "fault": "kill", "condition": "none", "other_files": False},
    ),
    (
        {"other_job": ("before", "beside")},
        {"other_files": False, "clears_output": False, "condition": "none"},
    ),
    ({"other_job": "before"}, {"asks_to_resume": False}),
    (
        {"carries_state": True},
        {"fault": "kill", "condition": "none", "batch": "constant", "hidden_state": False},
    ),
    ({"carries_state": True, "groups": 3}, {"validates": False, "clears_output": False}),
    ({"idle_parameters": True}, {"front_end": "titan", "lora": False}),
    ({"rocm": True}, {"device": "cuda", "front_end": ("plain", "titan")}),
    ({"audits": True}, {"front_end": "titan", "batch": "constant", "hidden_state": False}),
    # The other disturbances would take a validation's batch for a step's.
    (
        {"validates": True},
        {
            "front_end": "titan",
            "batch": ("constant", "elastic"),
            "condition": "none",
            "fault": ("none", "kill"),
            "hidden_state": False,
            "other_job": "none",
            "clears_output": False,
        },
    ),
    # An elastic run drops the batch. A group that is late or slow may get none.
    ({"nan": True}, {"batch": ("constant", "wait"), "condition": "none"}),
    # The oracle knows only these traits. DiLoCo promises no result for a sync that lacks a group.
    (
        {"windows": VALUES["windows"][1:]},
        {name: values[0] for name, values in DRAWN.items() if name not in _LAYOUT}
        | {"front_end": ("plain", "titan"), "parallel": ("ddp", "fsdp2")},
    ),
    ({"windows": VALUES["windows"][1:], "front_end": "plain"}, {"parallel": "ddp"}),
    (
        {"from_stock_checkpoint": True},
        {"front_end": ("titan", *TRAINERS, *LIGHTNINGS), "fault": ("none", "kill"), "asks_to_resume": True},
    ),
    ({"from_stock_checkpoint": True}, {"nan": False}),
    ({"near_the_end": True}, {"front_end": "titan", "fault": "kill"}),
    # With two groups, no experiment can tell which end is at fault.
    ({"fault": "dead_link"}, {"groups": 3, "batch": "constant"}),
    ({"fault": "dead_link", "device": "cuda"}, {"front_end": "titan"}),
    # On CPUs the run file injects it, at a step that a condition would have passed.
    ({"fault": "dead_link", "device": "cpu"}, {"condition": "none"}),
    ({"rounds_attention": True}, {"front_end": "titan", "device": "cuda", "precision": "float32"}),
]
_NEEDS_OF = {name: [row for row in _NEEDS if name in row[0] | row[1]] for name in VALUES}


def draw(seed, **fixed):
    """Each trait has its own generator, so a new trait does not change the others of a seed.

    ``fixed`` may hold the front end, and other traits at their simplest.
    """
    traits = {}
    for name, values in DRAWN.items():
        if name in fixed:
            traits[name] = fixed[name]
            continue
        for value in random.Random(f"{seed} {name}").sample(values, len(values)):
            traits[name] = value
            if value == values[0] or Case(**traits).is_possible(name):
                break
    return Case(**traits)


def parse(words):
    """The inverse of ``Case.words``. Raises ValueError."""
    traits = {}
    for word in words:
        name, _, text = word.partition("=")
        if name not in VALUES:
            raise ValueError(f"{name!r} is not a trait: use one of {', '.join(VALUES)}")
        values = {str(one): one for one in VALUES[name]}
        if text not in values:
            raise ValueError(f"{name} cannot be {text!r}: use one of {', '.join(values)}")
        traits[name] = values[text]
    case = Case(**traits)
    for given, needed in _NEEDS:
        if case.has(**given) and not case.has(**needed):
            raise ValueError(f"{given} needs {needed}")
    return case


def shrink(case, fails):
    """Return a case that ``fails``, and from which no single trait can be removed."""
    needed = set()
    """The traits whose removal has once made the case pass. They are tried last."""
    while True:
        removals = {(set(case.words()) - set(one.words())).pop(): one for one in case.simpler()}
        for word in sorted(removals, key=needed.__contains__):
            if fails(removals[word]):
                case = removals[word]
                break
            needed.add(word)
        else:
            return case
