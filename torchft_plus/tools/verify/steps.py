"""Compares our job's settings and steps with the stock job's, and finds the first step that differs. Pure.

Each quantity ends up as equal, as different, or as not compared with the reason.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from torchft_plus.core.process.recorder_notes import COMPARED_STEPS, TOTAL_STEPS, BatchFingerprint
from torchft_plus.tools.verify.training_trace import JobStep, TrainingTrace

BATCHES, LOSSES, NORMS, RATES = QUANTITIES = "batches", "losses", "gradient norms", "learning rates"
PLANNED = "planned steps"
_FINE = {LOSSES: 1e-3, NORMS: 5e-3}
_COARSE = {LOSSES: 1e-2, NORMS: 5e-2}
"""The relative differences that are attributed to rounding: in float32 on CPUs, and otherwise."""
_SAME_INPUTS = 1e-4
_SAME_RATES = 1e-6
_SAME_WEIGHTS = 1e-3
_ZERO = 1e-4
"""A loss whose terms cancel is only a rounding error. Differences are relative to at least this."""
_NAMED = 3
_FIX_BATCHES = (
    "Check how the script splits, shuffles and reuses its data. A generator of its own needs a fixed seed, or else any"
    " two runs differ."
)
_FIX_NUMBERS = (
    "The batches are equal, so check the labels, and what the loss, the clipping and the schedule take from the rank,"
    " the world size or other ranks."
)


@dataclass(slots=True)
class Agreement:
    """How two jobs compare."""

    differences: list[str] = field(default_factory=list[str])
    """The settings that differ, and the first step that does."""
    advice: list[str] = field(default_factory=list[str])
    not_compared: list[str] = field(default_factory=list[str])
    """Each entry says what, and why."""
    equal: dict[str, str] = field(default_factory=dict[str, str])
    """For each quantity that was compared and is equal, in which steps and how closely."""
    is_complete: bool = False
    """No step differs, and none was left out."""

    @property
    def covers_training(self) -> bool:
        """Whether the steps alone vouch for the job. Equal batches and rates say nothing about what it computes."""
        return self.is_complete and (LOSSES in self.equal or NORMS in self.equal)

    @property
    def omissions(self) -> str:
        """What was not compared, and why. Only trainers declare their planned steps, so those do not count."""
        return "; ".join(text for text in self.not_compared if not text.startswith(PLANNED))


def compare_steps(stock: TrainingTrace, ours: TrainingTrace, tolerance: float = 0.0) -> Agreement:
    """Compare the steps that both jobs have reached. ``tolerance`` is the user's."""
    result = Agreement()
    if blocker := stock.blocker or ours.blocker or _blocker(stock, ours):
        result.not_compared.append(f"steps: {blocker}")
    if not ours.blocker:
        _compare_settings(stock, ours, result)
    if not blocker:
        _StepComparer(stock, ours, tolerance, result).run()
    return result


def _blocker(stock: TrainingTrace, ours: TrainingTrace) -> str:
    if not stock.steps:
        return "no forward, backward and optimizer step of it were seen"
    if not ours.steps:
        return "this job has not reported the same steps, as when it resumes from a later one. Start both from step 0"
    if bool(stock.settings) != bool(ours.settings):
        return "only one of the jobs uses a framework's trainer"
    if min(stock.steps) != min(ours.steps):
        return f"its first update is in step {min(stock.steps)}, and this job's in step {min(ours.steps)}"
    return ""


def _compare_settings(stock: TrainingTrace, ours: TrainingTrace, result: Agreement) -> None:
    if not (stock.settings and ours.settings):
        result.not_compared.append(f"{PLANNED}: no trainer has declared them")
        return
    names = [name for name, value in stock.settings.items() if ours.settings.get(name, value) != value]
    result.differences += [
        f"{name} is {ours.settings[name]!r} instead of {stock.settings[name]!r}" for name in names
    ]
    if TOTAL_STEPS not in names:
        result.equal[PLANNED] = str(stock.settings[TOTAL_STEPS])
    if names:
        options = [f"{name} to {stock.settings[name]!r}" for name in names if name != TOTAL_STEPS]
        fix = f"Set {', '.join(options[:_NAMED])}." if options else "Give all groups the whole dataset."
        result.advice.append(
            f"A value that the script derives from WORLD_SIZE may cover only one group. {fix}"
        )


class _StepComparer:
    """Goes through the steps until one differs or cannot be compared, and writes to ``result``."""

    def __init__(
        self, stock: TrainingTrace, ours: TrainingTrace, tolerance: float, result: Agreement
    ) -> None:
        self._stock = stock
        self._ours = ours
        self._result = result
        limits = _COARSE if stock.is_coarse or ours.is_coarse else _FINE
        self._limits = {name: max(limit, tolerance) for name, limit in limits.items()}
        self._first = min(stock.steps)
        self._gaps: dict[str, dict[int, float]] = {name: {} for name in QUANTITIES}
        """For each quantity, the relative differences in the steps in which it was equal."""
        self._unseen: dict[str, str] = {}
        """The quantities that are no longer compared, with the reason."""
        self._largest_loss = _ZERO
        self._loss_factor = self._factor_of_losses(stock.steps[self._first], ours.steps[self._first])
        self._is_excused = False

    def run(self) -> None:
        """Compare."""
        result = self._result
        last = min(max(self._stock.steps), max(self._ours.steps))
        numbers = sorted(number for number in {*self._stock.steps, *self._ours.steps} if number <= last)
        has_ended = all(self._step(number, place < COMPARED_STEPS) for place, number in enumerate(numbers))
        result.is_complete = has_ended and not self._is_excused
        for reason in dict.fromkeys(self._unseen.values()):
            names = [name for name, why in self._unseen.items() if why == reason]
            result.not_compared.append(f"{', '.join(names)}: {reason}")
        for name, gaps in self._gaps.items():
            if gaps and name not in self._unseen:
                closeness = f", within {max(gaps.values()):.0e}" if name in self._limits else ""
                factor = f", apart from a factor of {self._loss_factor:g} that the gradients do not have"
                closeness += factor if name == LOSSES and self._loss_factor != 1 else ""
                result.equal[name] = f"steps {min(gaps)} to {max(gaps)}{closeness}"

    def _step(self, number: int, has_numbers: bool) -> bool:
        """Compare one step, and return whether to go on."""
        stock = self._stock.steps.get(number)
        ours = self._ours.steps.get(number)
        if stock is None or ours is None:
            why = "only one job has reported an update in it, as after an overflow"
        elif not (stock.is_whole and ours.is_whole):
            why = "some ranks have not reported it"
        else:
            return self._whole_step(number, stock, ours, has_numbers)
        self._result.not_compared.append(f"step {number} and later ones: {why}")
        return False

    def _whole_step(self, number: int, stock: JobStep, ours: JobStep, has_numbers: bool) -> bool:
        found = {BATCHES: self._batches(number, stock.batches, ours.batches)}
        if has_numbers:
            found[LOSSES] = self._loss(number, stock, ours)
            found[NORMS] = self._norms(number, stock, ours)
        found[RATES] = self._rates(number, stock.rates, ours.rates)
        differing = {name for name, text in found.items() if text and name not in self._unseen}
        self._excuse(number, differing, len(stock.batches) == len(ours.batches))
        if texts := [text for name, text in found.items() if text and name not in self._unseen]:
            self._result.differences.append(f"step {number} is the first that differs: {'; '.join(texts)}")
            if not self._result.advice and BATCHES not in self._unseen:
                self._result.advice.append(_FIX_BATCHES if found[BATCHES] else _FIX_NUMBERS)
        return not texts

    def _excuse(self, number: int, differing: set[str], has_as_many_batches: bool) -> None:
        """Stop comparing what differs by chance. Its difference is reported, but proves nothing."""
        stock = self._stock.steps[self._first]
        ours = self._ours.steps[self._first]
        if not has_as_many_batches or not differing - {RATES}:
            return
        if self._stock.loop_draws or (self._stock.data_draws and BATCHES in differing):
            why = (
                "a stream or the loop draws random numbers where the jobs cannot be seeded alike."
                " Give it a generator of its own with a fixed seed"
            )
        elif BATCHES in differing or stock.parameters != ours.parameters:
            return
        elif abs(stock.weight_sum - ours.weight_sum) > _SAME_WEIGHTS * stock.weight_norm:
            why = "the initial weights differ too. Seed the generators before the model is built"
        else:
            return
        self._is_excused = True
        for name in (BATCHES, LOSSES, NORMS) if BATCHES in differing else (LOSSES, NORMS):
            self._unseen.setdefault(name, f"they differ from step {number} on, but {why}")

    # Each of these returns the difference in words, or an empty string.

    def _batches(
        self, number: int, stock: Sequence[BatchFingerprint], ours: Sequence[BatchFingerprint]
    ) -> str:
        if len(stock) != len(ours):
            return f"the number of batches is {len(ours)} instead of {len(stock)}"
        if not all(batch.exact for batch in stock):
            self._unseen.setdefault(BATCHES, "they hold no tensors or text that could be read")
        if not all(map(_is_same_batch, stock, ours)):
            return "the batches hold other data"
        self._gaps[BATCHES][number] = 0.0
        return ""

    def _loss(self, number: int, stock: JobStep, ours: JobStep) -> str:
        if stock.loss is None or ours.loss is None:
            self._unseen.setdefault(LOSSES, "no backward has started from a single number")
            return ""
        if math.isfinite(stock.loss):
            self._largest_loss = max(self._largest_loss, abs(stock.loss))
        gap = _gap(stock.loss, ours.loss / self._loss_factor, self._largest_loss / 10)
        if gap > self._limits[LOSSES]:
            return f"the loss is {ours.loss:.5g} instead of {stock.loss * self._loss_factor:.5g}"
        self._gaps[LOSSES][number] = gap
        return ""

    def _norms(self, number: int, stock: JobStep, ours: JobStep) -> str:
        if not (pairs := _norm_pairs(stock, ours)):
            self._unseen.setdefault(
                NORMS, "the optimizers of the two jobs hold different parts of the gradient"
            )
            return ""
        for name, (expected, found) in pairs.items():
            if _gap(expected, found) > self._limits[NORMS]:
                return f"{name} is {found:.5g} instead of {expected:.5g}"
        self._gaps[NORMS][number] = max(_gap(*pair) for pair in pairs.values())
        return ""

    def _rates(self, number: int, stock: Sequence[float], ours: Sequence[float]) -> str:
        if not (stock or ours):
            self._unseen.setdefault(RATES, "the optimizers have none")
        if len(stock) != len(ours) or any(gap > _SAME_RATES for gap in map(_gap, stock, ours)):
            found, expected = (" and ".join(f"{rate:.7g}" for rate in rates) for rates in (ours, stock))
            return f"the learning rate is {found} instead of {expected}"
        self._gaps[RATES][number] = 0.0
        return ""

    def _factor_of_losses(self, stock: JobStep, ours: JobStep) -> float:
        """A script may divide its gradients, where the other divides its loss, by the number of ranks or batches."""
        norms = [_gap(*pair) for pair in _norm_pairs(stock, ours).values()]
        if not (stock.loss and ours.loss and norms) or max(norms) > self._limits[NORMS]:
            return 1.0
        counts = [count for count in range(1, len(stock.batches) + 1) if len(stock.batches) % count == 0]
        factors = (factor for count in counts for factor in (count, 1 / count))
        return next(
            (one for one in factors if _gap(stock.loss * one, ours.loss) <= self._limits[LOSSES]), 1.0
        )


def _norm_pairs(stock: JobStep, ours: JobStep) -> dict[str, tuple[float, float]]:
    """Return the norms that both jobs have. Under ZeRO, an optimizer holds a part that depends on the world size."""
    pairs: dict[str, tuple[float, float]] = {}
    if stock.unclipped_norm is not None and ours.unclipped_norm is not None:
        pairs["the gradient norm before clipping"] = stock.unclipped_norm, ours.unclipped_norm
    if (
        stock.gradient_norm is not None
        and ours.gradient_norm is not None
        and stock.parameters == ours.parameters > 0
    ):
        pairs["the gradient norm"] = stock.gradient_norm, ours.gradient_norm
    return pairs


def _is_same_batch(stock: BatchFingerprint, ours: BatchFingerprint) -> bool:
    largest = max(abs(stock.checksum - ours.checksum), abs(stock.norm - ours.norm))
    return stock.exact == ours.exact and largest <= _SAME_INPUTS * stock.norm


def _gap(expected: float, found: float, least: float = 0.0) -> float:
    """Return the difference, relative to the larger value or to ``least``."""
    if not (math.isfinite(expected) and math.isfinite(found)):
        return 0.0 if repr(expected) == repr(found) else math.inf
    return abs(expected - found) / (max(abs(expected), abs(found), least) or 1.0)
