"""Gives what ``training_step`` logs the values that it has in the stock job, whichever groups compute the batches.

Those are virtual rank 0's values, or with ``sync_dist`` the reduction over all virtual ranks. They travel with the step's
vote, and reach Lightning's results when the step has ended.
"""

from __future__ import annotations

import csv
import math
import uuid
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from lighthouse.common import ownership, strict_paths
from torchft_plus.integrations.common.framework_steps import FrameworkStep
from torchft_plus.integrations.pl.package import package_of

_NEUTRAL = {"mean": 0.0, "sum": 0.0, "max": -math.inf, "min": math.inf}


@dataclass(slots=True)
class _Logged:
    """One name that the script logs."""

    fx: str
    name: str
    options: dict[str, Any]
    """The arguments of ``_ResultCollection.log``, without the batch size."""
    calls: list[tuple[torch.Tensor, int]] = field(default_factory=list[tuple[torch.Tensor, int]])
    """The values and batch sizes in the running accumulation."""
    place: int = 0
    """The place in its accumulation of the batch that has made the last of ``calls``."""
    own: dict[str, torch.Tensor | float] | None = None
    """The ``parts`` of the first accumulation of this step that counts and has logged the name."""

    @property
    def reduction(self) -> str:
        """One of the keys of ``_NEUTRAL``."""
        given = self.options["reduce_fx"]
        return (given if isinstance(given, str) else given.__name__).lower().replace("avg", "mean")

    def parts(self, rank: int, place: int | None) -> dict[str, torch.Tensor | float]:
        """Return the running accumulation as numbers whose sums over the virtual ranks ``result`` can read.

        Args:
            rank: the virtual rank.
            place: that of the last call's batch, if other groups compute some batches of the accumulation.
        """
        values = torch.stack([value for value, _ in self.calls])
        reduction = self.reduction
        parts: dict[str, torch.Tensor | float] = {}
        if place is not None and (self.options["on_step"] or reduction in ("max", "min")):
            parts[f"at{rank}.{place}"] = values[-1]
        elif reduction in ("max", "min"):
            parts[f"last{rank}"] = values[-1]
        elif self.options["on_step"]:
            parts |= {"last": values[-1], "ranks": 1.0}
        if reduction in ("max", "min"):
            parts[f"total{rank}.{place}"] = getattr(values, reduction)()
        elif self.options["on_epoch"]:
            total = sum(value * size if reduction == "mean" else value for value, size in self.calls)
            parts |= {"total": total, "size": float(sum(size for _, size in self.calls))}
        return parts

    def result(self, sums: Mapping[str, float]) -> tuple[float, float, int]:
        """Return the value of the step's last batch, and the value and batch size that the step adds to the epoch."""
        of_split_accumulations = _last_values(sums)
        if (reduction := self.reduction) in ("max", "min"):
            sums = {**sums, **{f"last{rank}": value for rank, value in of_split_accumulations.items()}}
            best = max if reduction == "max" else min
            last, total = (
                best(value for part, value in sums.items() if part.startswith(kind))
                for kind in ("last", "total")
            )
            return last, total, 1
        last, total, size = (sums.get(part, 0.0) for part in ("last", "total", "size"))
        last += sum(of_split_accumulations.values())
        if reduction == "sum":
            return last, total, 1
        ranks = sums.get("ranks", 0.0) + len(of_split_accumulations)
        return last / (ranks or 1), total / (size or 1), round(size)


class JobLogs:
    """Stands between ``LightningModule.log`` and the results of the training loop."""

    def __init__(self, results: Any, device: torch.device) -> None:
        self._results = results
        self._device = device
        self._logged: dict[str, _Logged] = {}
        self._size_of = package_of(results).pytorch("utilities.data.extract_batch_size")

    @contextmanager
    def recording(self, step: FrameworkStep, batch: Any) -> Generator[None]:
        """Run a ``training_step`` within the block. ``torchmetrics`` objects have their own state, and pass through."""

        def record(logged: _Logged, value: torch.Tensor, size: int | None) -> None:
            is_weighed = logged.options["on_epoch"] and logged.reduction == "mean"
            logged.calls.append(
                (value, size if size is not None else self._size_of(batch) if is_weighed else 1)
            )
            logged.place = step.index
            if step.is_first_accumulation:
                self._show(logged, value)

        with self._intercepting(record):
            yield
        if step.ends_accumulation:
            self._send(step)

    def showing(self) -> AbstractContextManager[None]:
        """Return a block for a ``training_step`` whose values count in another group."""
        return self._intercepting(lambda logged, value, _: self._show(logged, value))

    def _show(self, logged: _Logged, value: torch.Tensor) -> None:
        """Hooks may read a value before the step has ended."""
        if logged.options["on_step"]:
            self._log(logged, value, _NEUTRAL[logged.reduction], 0)

    @contextmanager
    def _intercepting(self, take: Callable[[_Logged, torch.Tensor, int | None], None]) -> Generator[None]:
        results = self._results

        def log(fx: str, name: str, value: Any, **options: Any) -> None:
            if not isinstance(value, torch.Tensor) or options["enable_graph"]:
                type(results).log(results, fx, name, value, **options)
                return
            size = options.pop("batch_size")
            logged = self._logged.setdefault(name, _Logged(fx, name, options))
            if logged.reduction not in _NEUTRAL or options != logged.options:
                type(results).log(results, fx, name, value, **options)  # Lightning explains the mistake.
            take(logged, value.detach().to(torch.promote_types(value.dtype, torch.float32)), size)

        results.log = torch.compiler.disable(log)  # pyright: ignore[reportUnknownMemberType]
        try:
            yield
        finally:
            del results.log

    def step_ended(self, step: FrameworkStep) -> None:
        """Log the job's values. A name that no virtual rank has sent, such as one that only the writer logs, stays local."""
        assert step.outcome is not None
        received: dict[str, dict[str, float]] = {}
        for key, value in step.outcome.scalars.items():
            part, _, name = key.partition(" ")
            received.setdefault(name, {})[part] = value
        for name, logged in self._logged.items():
            own = logged.own or {}
            logged.own = None
            sums = received.get(name) or {part: float(value) for part, value in own.items()}
            if sums and not step.outcome.refused:
                self._log(logged, *logged.result(sums))

    def _send(self, step: FrameworkStep) -> None:
        for name, logged in self._logged.items():
            if logged.calls and step.counts:
                place = None if step.is_whole_accumulation else logged.place
                parts = logged.parts(step.virtual_rank, place)
                options = logged.options
                logged.own = logged.own or parts
                if step.virtual_rank == 0 or (options["sync_dist"] and not options["rank_zero_only"]):
                    step.add(**{f"{part} {name}": value for part, value in parts.items()})
            logged.calls = []

    def _log(self, logged: _Logged, last: torch.Tensor | float, value: float, size: int) -> None:
        """Add ``value`` to the epoch, and show ``last`` as the step's value. Both are reduced already."""
        results = self._results
        options = logged.options | {"sync_dist_fn": _unchanged, "batch_size": size}
        last = torch.as_tensor(last, device=self._device)
        added = torch.tensor(value, device=self._device) if options["on_epoch"] else last
        type(results).log(results, logged.fx, logged.name, added, **options)
        if options["on_step"]:
            results[f"{logged.fx}.{logged.name}"]._forward_cache = last


def _last_values(sums: Mapping[str, float]) -> dict[int, float]:
    """Return the last value that each virtual rank has logged, of those whose accumulation several groups have shared."""
    found = {
        tuple(map(int, part[2:].split("."))): value for part, value in sums.items() if part.startswith("at")
    }
    return {rank: found[rank, place] for rank, place in sorted(found)}


def continue_csv(logger: Any, keep: bool) -> None:
    """Open the logger's file. With ``keep``, continue the previous writer's rows, which ``CSVLogger`` would delete."""
    logger._flush_logs_every_n_steps = 1  # Buffered rows would be lost with the process.
    file = Path(logger.log_dir, "metrics.csv")
    if not (keep and strict_paths.exists(file)):
        return
    aside = file.with_name(f"{file.name}.{uuid.uuid4().hex}.tmp")
    ownership.move(file, aside)
    writer = logger.experiment
    ownership.put_in_place(aside, file)
    with file.open(newline="") as rows:
        writer.metrics_keys = next(csv.reader(rows), [])


def _unchanged(value: Any, **_: Any) -> Any:
    return value
