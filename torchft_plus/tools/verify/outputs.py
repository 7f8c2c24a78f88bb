"""Pairs the files of two runs, and compares each pair."""

from __future__ import annotations

import filecmp
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from lighthouse.common import strict_paths
from torchft_plus.tools.verify import names
from torchft_plus.tools.verify.compare import Contents, Difference, compare_contents
from torchft_plus.tools.verify.readers import Unreadable, holds_tensors, read
from torchft_plus.tools.verify.record import Record
from torchft_plus.tools.verify.verdict import Comparison


@dataclass(frozen=True, slots=True)
class Output:
    """The files of one run, by masked name. Several files share a name if they differ only in a timestamp or the like."""

    record: Record
    files: dict[str, list[Path]]
    mask: names.Mask

    @classmethod
    def of(cls, record: Record, stored: Mapping[str, Path], ignored: Collection[str]) -> Output:
        """Select and group the files. ``stored`` says where the file of each name is kept."""
        output = cls(record, {}, names.Mask(record.identifiers, record.pids))
        for name, path in sorted(stored.items(), key=lambda item: _modified_s(item[1])):
            if names.is_output(name) and not names.matches(name, ignored):
                output.files.setdefault(output.mask.text(name), []).append(path)
        return output

    def checkpoint_times_s(self) -> list[float]:
        """Return the modification times of the files with tensors."""
        return [_modified_s(path) for paths in self.files.values() for path in paths if holds_tensors(path)]


def compare_outputs(ours: Output, theirs: Output, ignored: Collection[str]) -> Comparison:
    """Return how ``theirs`` differs from ``ours``, which is the undisturbed run's."""
    result = Comparison()
    result.lost = _lost_with_writer(ours, theirs)
    for name in sorted({**ours.files, **theirs.files}.keys() - set(result.lost)):
        if name not in theirs.files:
            result.differences.append(Difference(name, "", "missing", "is missing"))
        elif name not in ours.files:
            result.differences.append(Difference(name, "", "extra", "is new"))
        else:
            _compare_files(name, ours, theirs, ignored, result)
    return result


def _lost_with_writer(ours: Output, theirs: Output) -> list[str]:
    """Return the files that rightly differ because a save was killed.

    Those are its remains. A periodic save is not repeated, which adds its own files, and older checkpoints that were
    therefore not pruned.
    """
    lost: list[str] = []
    for landed in theirs.record.landed:
        if landed.kill.group:
            continue
        saves = [save for save in ours.record.saves if save.step == landed.kill.step and not landed.kill.last]
        own = [
            name for name, paths in ours.files.items() if any(s.wrote(_modified_s(paths[-1])) for s in saves)
        ]
        began_s = min(save.began_s for save in theirs.record.saves if save.step == landed.kill.step)
        for name, paths in theirs.files.items():
            time_s = _modified_s(paths[-1])
            is_older = bool(own) and any(save.wrote(time_s) for save in theirs.record.saves)
            is_recent = time_s <= landed.time_s and (is_older or time_s >= began_s - 0.02)
            # An unfinished save holds hard links to the files beside it, which have those files' times.
            if name not in ours.files and (is_recent or names.is_unfinished(name)):
                lost.append(name)
        lost += own
    return lost


def _compare_files(
    name: str, ours: Output, theirs: Output, ignored: Collection[str], result: Comparison
) -> None:
    try:
        expected = _read_all(ours.files[name], ours.mask, ignored)
    except Unreadable as error:
        if _have_same_bytes(ours.files[name][-1], theirs.files[name][-1]):
            result.files += 1
        else:
            result.unreadable[name] = str(error)
        return
    if expected[-1].is_partial and not _have_same_bytes(ours.files[name][-1], theirs.files[name][-1]):
        result.unreadable[name] = (
            "objects that weights_only=True cannot load; their tensors and the rest were compared"
        )
    try:
        found = _read_all(theirs.files[name], theirs.mask, ignored)
    except Unreadable as error:
        result.differences.append(Difference(name, "", "value", f"cannot be read ({error})"))
        return
    if len(expected) != len(found):
        text = f"matches {len(found)} files instead of {len(expected)}"
        result.differences.append(Difference(name, "", "missing", text))
    last_kill = max((landed.step for landed in theirs.record.landed), default=-math.inf)
    is_late = _modified_s(theirs.files[name][-1]) > theirs.record.all_restarted_s
    for own, other in zip(reversed(expected), reversed(found), strict=False):
        result.differences += compare_contents(name, own, other, last_kill)
        tensors = sum(
            isinstance(value, torch.Tensor) and key in other.values for key, value in own.values.items()
        )
        result.files += 1
        result.tensors += tensors
        result.has_late_tensors |= is_late and tensors > 0
        result.curves += len(own.curves)


def _read_all(paths: list[Path], mask: names.Mask, ignored: Collection[str]) -> list[Contents]:
    """Read the files of one name. Logs are joined. Of other files without tensors, each start may write a copy."""
    every = [read(path) for path in paths]
    if all(contents.is_log for contents in every):
        for later in every[1:]:
            for key, points in later.curves.items():
                every[0].curves.setdefault(key, []).extend(points)
        every = every[:1]
    elif not holds_tensors(paths[-1]):
        every = every[-1:]
    return [_select(contents, mask, ignored) for contents in every]


def _select(contents: Contents, mask: names.Mask, ignored: Collection[str]) -> Contents:
    def is_result(key: str, value: object = None) -> bool:
        is_number = not isinstance(value, torch.Tensor) or value.numel() == 1
        return not (
            names.is_bookkeeping(key) or names.matches(key, ignored) or (is_number and names.is_timing(key))
        )

    def masked(value: object) -> object:
        if isinstance(value, str):
            return mask.text(value)
        return "*" if isinstance(value, int) and str(value) in mask.identifiers else value

    of_keys = replace(mask, pids=())  # A number after a dot is a position in a list.
    values = {
        of_keys.text(key): masked(value) for key, value in contents.values.items() if is_result(key, value)
    }
    return replace(
        contents,
        values=values,
        curves={key: curve for key, curve in contents.curves.items() if is_result(key)},
    )


def _have_same_bytes(first: Path, other: Path) -> bool:
    return strict_paths.is_file(other) and filecmp.cmp(first, other, shallow=False)


def _modified_s(path: Path) -> float:
    return path.lstat().st_mtime
