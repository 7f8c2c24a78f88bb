"""The only ways in which a job without a failure may differ from the stock job. docs/data.md shows this list."""

from collections.abc import Callable
from typing import NamedTuple

from transparency import compare
from transparency.cases import Case
from transparency.recording import ACCUMULATE

_TRAINING = ("model", "callback", "optimizer")
_WITHIN_BATCH = (
    "model.train",
    "model.forward",
    "model.backward",
    "callback.on_substep_end",
    "callback.on_train_batch_start",
    "callback.on_before_zero_grad",
    "callback.on_before_backward",
    "callback.on_after_backward",
    "callback.on_train_batch_end",
)
_EPOCH_HOOKS = ("callback.on_train_start", "callback.on_train_epoch_start")
_READS = ("dataset.__getitem__", "stream.__next__", "collator.__call__")


class Allowed(NamedTuple):
    what: str
    why: str
    covers: Callable[[Case, compare.Difference], bool]


def _is_seeded(case, one):
    if one.kind != "generators":
        return False
    if one.name in _WITHIN_BATCH or (one.name == "loader.build" and case.front_end == "function"):
        return True
    if case.data != "map":
        return False
    # In the stock job, a DataLoader takes its workers' seed from the script's torch generator.
    is_only_torch = one.call["generators"] | {"torch": one.stock["torch"]} == one.stock
    return one.role in ("dataset", "collator", "sampler") or is_only_torch


def _is_read_ahead(case, one):
    reads_one_more = case.front_end == "function" and case.data == "stream"
    if reads_one_more and (one.name, one.kind) == ("optimizer.step", "generators"):
        return True  # That batch has drawn from them.
    if one.kind != "early" or one.name not in _READS:
        return False
    names = [call["name"] for call in one.stock]
    if any(not name.startswith(_TRAINING) or "epoch" in name for name in names):
        return False
    if reads_one_more:
        return names.count("model.forward") <= ACCUMULATE
    return "optimizer.step" not in names


def _sees_its_group(case, one):
    is_outside = one.role in _TRAINING or one.name.endswith((".__len__", ".close"))
    if not is_outside or one.kind not in ("torch.distributed", "environment", "framework"):
        return False
    sizes_cover_job = one.kind == "framework" and case.is_patched
    return one.call[one.kind] == [one.rank % case.ranks, one.stock[1] if sizes_cover_job else case.ranks]


def _is_bookkeeping(case, one):
    if one.kind == "early" and all(call["name"].endswith(".__len__") for call in one.stock):
        return True
    if one.name.endswith(".set_epoch"):
        return one.kind == "missing" and one.stock
    if one.name.endswith(".__len__"):
        return one.kind in ("extra", "missing", "early", "generators")
    return one.kind == "extra" and one.name in ("loader.state_dict", "loader.load_state_dict")


def _is_further_loader(case, one):
    if case.front_end == "titan":
        return False
    return one.kind == "extra" and one.role not in _TRAINING and one.call["identity"] != "instance 1"


def _is_dealt_by_each_process(case, one):
    if case.data != "dispatched" or one.rank == 0:
        return False
    return one.role in ("stream", "collator") or one.kind == "generators"


def _begins_after_lightnings_hooks(case, one):
    if case.script != "lightning" or case.data != "map":
        return False
    if one.kind == "stage":
        return one.stock is None and one.call["stage"] == 0
    if one.name == "sampler.set_epoch" and one.kind == "missing":
        return one.call["arguments"] == [1]  # The hook has replaced this number before it was due.
    is_first_hook = one.call["arguments"] == [0]
    if one.name not in (*_EPOCH_HOOKS, "sampler.set_epoch") or not is_first_hook:
        return False
    if one.kind == "early":
        return not any(call["name"].startswith(_TRAINING) for call in one.stock)
    return one.kind == "generators"


ALLOWED = [
    Allowed(
        "The global generators are seeded for each forward and backward pass with its hooks, for a sampler, for loading a"
        " map-style batch, and for a loader function. The script's own random numbers do not advance there.",
        "Another group must be able to repeat a batch with the same samples, dropout and augmentation.",
        _is_seeded,
    ),
    Allowed(
        "All batches of a step are read before its first forward. A stream is read one batch further,"
        " and a sampler is drawn one batch ahead.",
        "The groups must know how many batches a step has, and whether it ends the epoch.",
        _is_read_ahead,
    ),
    Allowed(
        "Except while a loader is built or read, `torch.distributed`, `RANK` and `WORLD_SIZE` describe one group. So do"
        " the ranks of both Trainers, and in a ported script their sizes.",
        "Each group has its own process group, so that it survives the others.",
        _sees_its_group,
    ),
    Allowed(
        "`__len__` and `state_dict` are called at other times, and a repeated `set_epoch` is left out. TorchTitan's"
        " loader is given its own initial state.",
        "The groups compare lengths, and keep the states from which another group can continue.",
        _is_bookkeeping,
    ),
    Allowed(
        "Except in TorchTitan, a further loader may be built at the start, and its first batch read. Nothing is trained on it.",
        "It gives all groups the same length, and a placeholder for steps in which a group has no work.",
        _is_further_loader,
    ),
    Allowed(
        "Each process reads the whole of a stream that Accelerate dispatches, as rank 0 does in the stock job.",
        "No group may depend on another for its batches.",
        _is_dealt_by_each_process,
    ),
    Allowed(
        "Under Lightning, reading a map-style dataset begins after `on_train_epoch_start`, and the sampler gets its epoch"
        " then, unless the hook has set one. The stock job starts the first epoch's workers before that hook.",
        "A group learns its place in the data only when it has met the others.",
        _begins_after_lightnings_hooks,
    ),
]


def others(case, stock, ours):
    """Return the differences between two records that are not allowed."""
    found = compare.differences(stock, ours)
    return [one for one in found if not any(entry.covers(case, one) for entry in ALLOWED)]
