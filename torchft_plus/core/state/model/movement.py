"""Detection of registered tensors that change ("move") where replay cannot reproduce it. Training thread only.

A step has three marks: its *start* (the step boundary), *before* a wrapped optimizer's step, and *after* that step,
hooks included. Replay reproduces everything between the last two. Changes elsewhere are detected by comparing
version counters at every mark. Writes to ``tensor.data`` bypass the counter, so some steps also compare addresses
and contents (a *deep check*). A script usually shows its behaviour early, so the first steps get a deep check,
and later ones get it ever more rarely.
"""

from __future__ import annotations

import ctypes
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import chain
from operator import attrgetter
from typing import Protocol

import torch
import xxhash

from torchft_plus.core.state.model.composite import leaves, version_of
from torchft_plus.core.state.model.memory import bytes_of, is_plain_memory, lies_on_host, memory_of

DEEP_CHECK_STEPS = 4
"""A process runs a deep check in this many initial steps, and then in steps whose number is a power of two."""
CONTENT_BYTES = 256 << 10
"""Number of bytes that a deep check reads from the start of each tensor."""
_BATCH_BYTES = 8 << 20
"""Number of those bytes that one kernel reads on an accelerator."""
EXTRA_STATE_CHANGES = "as extra state"
LARGE_TENSORS = "as a part of a checkpoint's state"
_PLAIN = (torch.Tensor, torch.nn.Parameter)
_version_of = attrgetter("_version")


def is_deep_check_step(number: int) -> bool:
    """Return whether the step with this number gets the costly checks: the first few do, and then the powers of two."""
    return number <= DEEP_CHECK_STEPS or number & (number - 1) == 0


class Kind(Enum):
    """Where a registered tensor may change without preventing replay."""

    STEPPED = "a wrapped optimizer steps it"
    """The tensor may also change temporarily within a step, if it is restored before the optimizer's step (SAM)."""
    ADVANCED = "declared as advanced by an optimizer's hook"
    REDUCED = "a buffer that is reduced or put back with the step"
    CONSTANT = "not known to change"


class Watchlist(Protocol):
    """The watched tensors (local shards for DTensors), always in the same order."""

    def names(self) -> Sequence[tuple[str, Kind]]:
        """Return each tensor's name and kind. Called at the start of a step; returns the same object until they change."""
        ...

    def tensors(self) -> list[torch.Tensor]:
        """Return the tensors that their owners currently hold. Called at every mark."""
        ...


class Copied(Protocol):
    """State without version counters, which is compared with a copy instead."""

    name: str
    change: str
    """What ``Movement.outside`` says of it once it has changed."""

    def step_begins(self) -> None:
        """Keep a copy."""
        ...

    def step_ends(self) -> None:
        """Note that the copy is no longer the last committed state."""
        ...

    def has_changed(self) -> bool:
        """Return whether the state has ever differed from its copy."""
        ...


class Movement:
    """Watches the registered tensors of one rank.

    In each step, call ``boundary`` and ``begin``, and then ``before_step`` and ``after_step`` around each optimizer's step.

    Args:
        watched: The tensors.
    """

    def __init__(self, watched: Watchlist) -> None:
        self._watched = watched
        self.copied: list[Copied] = []
        # The name and kind of each watched tensor as of ``begin``, in the order of the marks' lists.
        self._names: Sequence[tuple[str, Kind]] = ()
        # The indices in ``_names`` of the tensors that are not known to change.
        self._constant: list[int] = []
        # The number of steps that this process has begun while it was not catching up.
        self._steps = 0
        # Whether the marks taken since ``begin`` include addresses and contents.
        self._is_deep_check = False
        # The mark of the last ``begin``. None only before the first.
        self._start: _Mark | None = None
        # The mark of the last ``after_step`` since ``begin``, or None.
        self._after: _Mark | None = None
        # The mark that ``boundary`` has just taken, which ``begin`` may reuse and then clears.
        self._boundary_mark: _Mark | None = None
        # Whether a wrapped optimizer's step has ever been marked.
        self._stepped_once = False
        # Whether a tensor changed within a step and may not have been restored. The next step then gets a deep check.
        self._needs_deep_check = False
        self.within_step: set[str] = set()
        """Tensors that were seen modified in the middle of a step. A donor must copy them at the boundary."""
        self.outside: dict[str, str] = {}
        """Maps the names of tensors whose changes replay cannot reproduce to where in the step they change."""
        self.latest: Collection[str] = ()
        """Those of them that the last boundary has found changed."""

    @property
    def began(self) -> bool:
        """Whether a step has begun."""
        return self._start is not None

    def boundary(self, *, applied: bool) -> dict[str, str]:
        """Check for changes at a step boundary. Call before the next step begins and before recorded steps are replayed.

        Args:
            applied: Whether the last step was committed and was not an empty step.

        Returns:
            The entries that this call added to ``outside``.
        """
        found = {source.name: source.change for source in self.copied if source.has_changed()}
        if self._start is not None:
            now = self._mark()
            self._boundary_mark = now
            if self._after is not None:
                self._find(self._after, now, tuple(Kind), "after the optimizer's step", found)
            elif applied and not self._stepped_once:
                how = "by an optimizer that the Manager does not step"
                self._find(self._start, now, (Kind.STEPPED,), how, found)
            for index in self._start.differs(now, self._constant):
                name, _ = self._names[index]
                found.setdefault(name, "in the training loop")
        self.latest = found.keys()
        return self._note(found)

    def begin(self, *, catching_up: bool, replayed: bool) -> None:
        """Take the start mark of a step. Earlier changes are no longer considered.

        Args:
            catching_up: Whether a fetch may write to the tensors at any time, which rules out a deep check.
            replayed: Whether replay has changed tensors since ``boundary``.
        """
        if not catching_up:
            self._steps += 1
        is_deep_check = not catching_up and (self._needs_deep_check or is_deep_check_step(self._steps))
        # The boundary's mark can be reused, unless it is outdated or lacks the contents that a deep check needs.
        lacks_contents = is_deep_check and not self._is_deep_check
        reusable_mark = None if replayed or lacks_contents else self._boundary_mark
        self._is_deep_check = is_deep_check
        self._after = None
        self._boundary_mark = None
        names = self._watched.names()
        if names is not self._names:
            self._names = names
            self._constant = [index for index, (_, kind) in enumerate(names) if kind is Kind.CONSTANT]
            reusable_mark = None
        self._start = reusable_mark or self._mark()
        for source in self.copied:
            source.step_begins()

    def before_step(self) -> dict[str, str]:
        """Check for changes before a wrapped optimizer steps or is recorded. Returns new findings, like ``boundary``."""
        for source in self.copied:
            source.step_ends()
        found: dict[str, str] = {}
        if self._start is None:
            return found
        now = self._mark()
        if self._after is not None:
            self._find(self._after, now, tuple(Kind), "between two optimizers' steps", found)
        else:
            self._find(self._start, now, (Kind.ADVANCED,), "before the optimizer's step", found)
            self._find_modified_in_step(self._start, now, found)
        return self._note(found)

    def after_step(self) -> None:
        """Take a mark after a wrapped optimizer's step has finished, hooks included, or has been recorded."""
        if self._start is not None:
            self._stepped_once = True
            self._after = self._mark()

    def moved_within_step(self) -> set[str]:
        """Return the names of the tensors that have changed since the step began."""
        if self._start is None:
            return set()
        moved = {self._names[index] for index in self._start.differs(self._mark())}
        self.within_step |= {name for name, kind in moved if kind is not Kind.REDUCED}
        return {name for name, _ in moved}

    def _find_modified_in_step(self, start: _Mark, now: _Mark, found: dict[str, str]) -> None:
        """Find stepped tensors that changed within the step and were not restored. Only a deep check can decide that."""
        self._needs_deep_check = False
        for index in start.differs(now):
            name, kind = self._names[index]
            if kind is not Kind.STEPPED:
                continue
            is_restored = start.has_same_content(now, index)
            if is_restored is False:
                found[name] = "before the optimizer's step"
            elif is_restored is None and name not in self.within_step:
                self._needs_deep_check = True
            self.within_step.add(name)

    def _find(
        self, first: _Mark, second: _Mark, kinds: Iterable[Kind], where: str, found: dict[str, str]
    ) -> None:
        """Add to ``found`` the tensors of these kinds that changed between two marks."""
        for index in first.differs(second):
            name, kind = self._names[index]
            if kind in kinds:
                found.setdefault(name, where)

    def _note(self, found: dict[str, str]) -> dict[str, str]:
        """Add ``found`` to ``outside``, and return the entries that are new there."""
        new = {name: where for name, where in found.items() if name not in self.outside}
        self.outside.update(new)
        return new

    def _mark(self) -> _Mark:
        tensors = self._watched.tensors()
        return _Mark(_versions(tensors), _fingerprints(tensors) if self._is_deep_check else None, tensors)


# --- marks ---


@dataclass(slots=True)
class _Mark:
    """The condition of the watched tensors at one point in a step."""

    versions: list[int]
    fingerprints: list[tuple[int, int]] | None
    """Address and content hash of each tensor; None unless this is a deep check."""
    tensors: list[torch.Tensor]
    """References that keep the addresses from being reused while the mark exists."""

    def differs(self, other: _Mark, among: Sequence[int] | None = None) -> list[int]:
        """Return the indices of the tensors that changed between two marks, restricted to ``among`` if given."""
        if len(self.versions) != len(other.versions):
            return []  # an optimizer was added; the next step starts with new marks
        ours = self.fingerprints
        theirs = other.fingerprints
        compares_fingerprints = ours is not None and theirs is not None
        if self.versions == other.versions and (not compares_fingerprints or ours == theirs):
            return []
        indices = range(len(self.versions)) if among is None else among
        if ours is None or theirs is None:
            return [index for index in indices if self.versions[index] != other.versions[index]]
        return [
            index
            for index in indices
            if self.versions[index] != other.versions[index] or ours[index] != theirs[index]
        ]

    def has_same_content(self, other: _Mark, index: int) -> bool | None:
        """Return whether a tensor's content is unchanged despite a new version, or None without a deep check."""
        if self.fingerprints is None or other.fingerprints is None:
            return None
        _, our_content = self.fingerprints[index]
        _, their_content = other.fingerprints[index]
        return our_content == their_content


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    try:
        return list(map(_version_of, tensors))
    except RuntimeError:  # A tensor that was made in inference mode keeps no counter.
        return list(map(version_of, tensors))


def _fingerprints(tensors: Sequence[torch.Tensor]) -> list[tuple[int, int]]:
    """Return each tensor's address, and a hash of its first ``CONTENT_BYTES``. The hash is 0 if they cannot be read."""
    addresses: list[int] = []
    contents: list[int] = [0] * len(tensors)
    on_device: dict[int, torch.Tensor] = {}
    with torch.no_grad():
        for index, tensor in enumerate(tensors):
            if _is_readable(tensor):
                # A view of the bytes would take five torch calls, which cost far more than copying a small tensor.
                address = tensor.data_ptr()
                addresses.append(address)
                start = ctypes.string_at(address, min(tensor.nbytes, CONTENT_BYTES))
                contents[index] = xxhash.xxh3_64_intdigest(start)
                continue
            # A buffer comes as its module holds it, which may be a DTensor or consist of other tensors.
            parts = leaves(tensor)
            local = parts[0].detach() if parts else torch.empty(0)
            addresses.append(local.data_ptr())
            if not is_plain_memory(local) or local.numel() == 0:
                continue
            if lies_on_host(local):
                contents[index] = xxhash.xxh3_64_intdigest(memory_of(local)[:CONTENT_BYTES])
            else:
                data = bytes_of(local)
                on_device[index] = data[:CONTENT_BYTES] if data.numel() > CONTENT_BYTES else data
        for index, content in _weighted_sums(on_device).items():
            contents[index] = content
    return list(zip(addresses, contents, strict=True))


def _weighted_sums(parts: Mapping[int, torch.Tensor]) -> dict[int, int]:
    """Return a checksum of each range of bytes on an accelerator, with one wait. Ranges of one length share their kernels."""
    if not parts:
        return {}
    by_length: dict[int, list[int]] = {}
    for index, part in parts.items():
        by_length.setdefault(part.numel(), []).append(index)
    weights = torch.arange(1, max(by_length) + 1, device=next(iter(parts.values())).device)
    sums: list[torch.Tensor] = []
    for length, indices in by_length.items():
        count = _BATCH_BYTES // length
        for first in range(0, len(indices), count):
            rows = torch.stack([parts[index] for index in indices[first : first + count]])
            words = rows if length % 4 else rows.view(torch.int32)
            sums.append((words * weights[: words.shape[1]]).sum(1))
    return dict(zip(chain(*by_length.values()), torch.cat(sums).tolist(), strict=True))


def _is_readable(tensor: torch.Tensor) -> bool:
    """Return whether ``tensor`` is a contiguous range of allocated host memory. FSDP frees the storage of live tensors."""
    return (
        type(tensor) in _PLAIN
        and tensor.is_cpu
        and tensor.layout is torch.strided
        and tensor.is_contiguous()
        and 0 < tensor.nbytes <= tensor.untyped_storage().nbytes() - tensor.storage_offset() * tensor.itemsize
    )


# --- messages ---


def describe_moves(outside: Mapping[str, str]) -> tuple[str, ...]:
    """Return one message for each registered name that has tensors whose changes replay cannot reproduce.

    Args:
        outside: Maps tensor names to where in the step they change.
    """
    by_source: dict[str, list[tuple[str, str]]] = {}
    for name, where in outside.items():
        by_source.setdefault(name.partition("/")[0], []).append((name, where))
    return tuple(_describe(moves) for moves in by_source.values())


def _describe(moves: Sequence[tuple[str, str]]) -> str:
    name, where = moves[0]
    if where == EXTRA_STATE_CHANGES:
        return (
            f"{name!r}, the extra state of a module, changes between steps, where the replay of recorded steps does not "
            "see it: keep it in a buffer, or compute it from manager.current_step()"
        )
    if where == LARGE_TENSORS:
        return (
            f"{name!r} has a sharded or large tensor, which the replay of recorded steps would not update: if only a hook"
            " of the optimizer changes it, also register it with register_tensors and advanced_by_optimizer=True"
        )
    others = f" (and {len(moves) - 1} others)" if len(moves) > 1 else ""
    return (
        f"tensor {name!r}{others} is changed {where}, where the replay of recorded steps does not see it: change it in a hook "
        "of the wrapped optimizer (register_step_post_hook), and if no optimizer steps it register it with "
        "advanced_by_optimizer=True"
    )
