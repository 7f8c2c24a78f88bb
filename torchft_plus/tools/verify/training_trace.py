"""Joins the notes of a job's recorders into what the whole job did in each step. Pure."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

from torchft_plus.core.process.recorder_notes import BatchFingerprint, StepNote


@dataclass(frozen=True, slots=True)
class JobStep:
    """One step of all ranks. None means that a value was not seen. ``StepNote`` explains the fields."""

    batches: Sequence[BatchFingerprint] = ()
    loss: float | None = None
    unclipped_norm: float | None = None
    gradient_norm: float | None = None
    rates: Sequence[float] = ()
    parameters: int = 0
    weight_sum: float = 0.0
    weight_norm: float = 0.0
    is_whole: bool = True
    """All ranks have reported it."""


@dataclass(frozen=True, slots=True)
class TrainingTrace:
    """What a job was set to, and what it read and computed."""

    settings: Mapping[str, object] = field(default_factory=dict[str, object])
    """Empty unless a framework's trainer runs the loop."""
    steps: Mapping[int, JobStep] = field(default_factory=dict[int, JobStep])
    """The steps that have updated the model, by their numbers."""
    blocker: str = ""
    """Why the steps cannot be compared, if so."""
    is_coarse: bool = False
    data_draws: bool = False
    """A stream has used a global generator."""
    loop_draws: bool = False
    """Most steps have used one outside their forwards. Fewer would not count, because each epoch's loader draws a seed."""
    is_stopped: bool = False
    """The script was ended within its loop, so it has not reached its final save."""


def read_notes(text: str) -> list[dict[str, Any]]:
    """Return the notes in ``text``, without a last one that was cut short."""
    return [json.loads(line) for line in text.split("\n")[:-1]]


def trace_of(notes: Sequence[Mapping[str, Any]]) -> TrainingTrace:
    """Join ``notes``, in which those of each process are in order."""
    facts = {name: value for note in reversed(notes) for name, value in note.items()}
    parts = [StepNote.of(note["step"]) for note in notes if "step" in note]
    by_step: dict[int, dict[str, StepNote]] = {}
    for part in parts:
        by_step.setdefault(part.step, {})[part.identity] = part
    return TrainingTrace(
        facts.get("settings", {}),
        {step: _join(list(by_step[step].values())) for step in sorted(by_step)},
        facts.get("obstacle", ""),
        is_coarse=any(part.is_coarse for part in parts),
        data_draws="data_draws" in facts,
        loop_draws=2 * len({part.step for part in parts if part.draws_unseeded}) > len(by_step),
        is_stopped="is_stopped" in facts,
    )


def _join(parts: Sequence[StepNote]) -> JobStep:
    losses = [part.loss for part in parts if part.loss is not None]
    unclipped = [part.unclipped_norm for part in parts if part.unclipped_norm is not None]
    squares = [part.gradient_squares for part in parts if part.gradient_squares is not None]
    return JobStep(
        batches=sorted(batch for part in parts for batch in part.batches),
        loss=sum(losses) if losses else None,
        unclipped_norm=fmean(unclipped) if unclipped else None,
        gradient_norm=math.sqrt(fmean(squares)) if len(squares) == len(parts) else None,
        rates=sorted({rate for part in parts for rate in part.rates}),
        parameters=round(fmean(part.parameters for part in parts)),
        weight_sum=fmean(part.weight_sum for part in parts),
        weight_norm=math.sqrt(fmean(part.weight_squares for part in parts)),
        is_whole=len(parts) == parts[0].ranks,
    )
