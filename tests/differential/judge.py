"""Compares our run with the stock job, by the exit status, the files, and what the script has reported."""

from __future__ import annotations

import math
import re
import signal
from dataclasses import dataclass
from pathlib import Path

from differential import other_runs, outputs
from differential.jobs import NAN_STEP, SAVE_EVERY, STEPS, WINDOW
from differential.jobs.outer_loop import DELAY, LAST_SAVE_BEFORE_LOSS
from differential.known import ORACLE, known_for
from differential.traits import LIGHTNINGS

TOLERANCE = {"float32": 1e-5, "bf16": 1e-2}
"""The largest difference of one weight. A missed hook or another data order gives 0.02 to 0.1."""
WINDOWS_TOLERANCE = 1e-6
ROUNDED_ATTENTION_TOLERANCE = 1e-3
TALLY_TOLERANCE = 0.05
"""Relative to each value of ``jobs/tally.py``. Rounding reaches those only through the clipping and the penalty."""
_STATUSES = {
    "stop": [10, 0],
    "stop_in_hang": [10, 0],
    "time_limit": [128 + signal.SIGUSR1, 0],
    "sigterm": [128 + signal.SIGTERM, 0],
    "total_loss": [4],
}
"""Those of docs/configuration.md, for each launch."""
_DOUBTS = {"proof_untested", "proof_noisy", "proof_drifts", "proof_near", "proof_disputed"}
_MEASURED = re.compile(r"memory/|time_metrics/|throughput|tflops|mfu")
_OUR_FILES = re.compile(r"(.*/)?(torchft_plus[^/]*|\.torchft_plus/launches/[^/]*\.json)")


@dataclass(frozen=True)
class Record:
    """A launch that has ended."""

    status: int
    reports: list
    reservations: tuple[tuple[str, str], ...] = ()
    """The code and the text of each."""
    reason: str = ""
    """Why it has ended. A stop for a difference quotes the code."""


@dataclass(frozen=True)
class Result:
    output: Path
    launches: list[Record]
    unfinished: str | None = None
    """The disturbance that had not happened, or from which a group had not returned, when the job ended."""

    @property
    def batches(self):
        return [one for launch in self.launches for one in launch.reports if one.step]


def judge(case, stock, ours):
    """Return a sentence for each check that fails, by the check's name."""
    assert {one.step for one in stock.batches} == set(range(1, STEPS + 1)), (
        "the stock job's trace is incomplete"
    )
    return apply((), case, stock, ours)


def apply(skipped, case, stock, ours):
    """Like ``judge``, without the ``skipped`` checks. The oracle always applies."""
    assert weights not in skipped and curves not in skipped
    found = {check.__name__: check(case, stock, ours) for check in CHECKS if check not in skipped}
    found[ORACLE] = _oracle(case, stock, ours, found)
    return {name: text for name, text in found.items() if text}


def _oracle(case, stock, ours, found):
    """Exit status 0 implies the stock job's weights and curves. No reservation and no known defect excuses a breach."""
    if ours.launches[-1].status != 0:
        return None
    absent = [f"{name} is missing" for name in _saved_weights(stock) if not (ours.output / name).exists()]
    wrong = [text for text in (found["weights"], found["curves"], *absent) if text]
    return wrong and f"the run has ended with status 0, but {', '.join(wrong)}"


def _last_exact_step(case, ours):
    """Return the last step that must be the stock job's. A run that names "elastic" is exact until a group fails."""
    if not case.shortens_steps():
        return STEPS
    return min({one.pid: one.step for one in ours.batches}.values()) - 1


def status(case, stock, ours):
    statuses = [one.status for one in ours.launches]
    expected = [0] if case.has(fault="total_loss", asks_to_resume=False) else _STATUSES.get(case.fault, [0])
    if case.windows != "none":
        expected = [10, 128 + signal.SIGUSR1, 4]
    for defect in known_for(case):
        expected = [*expected[:-1], defect.status]
    return statuses != expected and f"the launches ended with {statuses} instead of {expected}"


def verdict(case, stock, ours):
    """A result that may differ has a reservation with the cause, and no healthy group is doubted."""
    found = [one for launch in ours.launches for one in launch.reservations]
    texts = dict(found)
    if case.shortens_steps() and "short_steps" not in texts:
        return f"no reservation names the short steps: {found}"
    if case.windows != "none" and "replicas_not_compared" in dict(ours.launches[-1].reservations):
        return "the replicas were not compared"
    kept_out = {text.split()[0] for code, text in found if code == "group_kept_out"}
    if kept_out != ({"replica_0"} if case.hidden_state else set()):
        return f"the reservations are wrong about a group that stays out: {found}"
    admitted = {*texts, *re.findall(r'"(\w+)"', ours.launches[-1].reason)}
    if silent := [one.code for one in known_for(case) if one.code not in admitted]:
        return f"a known defect lacks its reservation {silent}: {found}"
    doubts = texts.keys() & _DOUBTS
    if case.has(moment="recovery", paused="one_rank", groups=2) and _returning_group_trained_alone(
        stock, ours
    ):
        doubts.discard("proof_untested")
    return doubts and f"a healthy group is doubted: {found}"


def _returning_group_trained_alone(stock, ours):
    """Return whether group 1 has computed a whole step, as it must without a witness. A proof may look the same."""
    own = {(one.step, *one.samples) for one in ours.batches if one.group == 1}
    incomplete = {one.step for one in stock.batches if (one.step, *one.samples) not in own}
    return len(incomplete) < STEPS


def recovery(case, stock, ours):
    if case.hidden_state:
        return not ours.unfinished and "a group that computes other gradients has trained again"
    return ours.unfinished and f"the job ended before {ours.unfinished} was over and all groups trained"


def restarts(case, stock, ours):
    """Only a fault may cost a group its processes, or a pause of minutes while another group could train."""
    starts = sum((one.step, one.rank) == (0, 0) for launch in ours.launches for one in launch.reports)
    count = starts - case.groups * len(ours.launches)
    by_fault = {"kill": 1, "hang": 1, "dead_link": 1, "kills": case.groups, "total_loss": case.groups}
    expected = by_fault.get(case.fault, 0) + case.has(moment="recovery")
    expected += case.has(carries_state=True, groups=3)  # A donor is killed too.
    if case.windows != "none":
        expected = case.groups
    if case.near_the_end and case.validates and not count:
        return None  # The run may end before the restart.
    if case.has(pause_s=150, paused="one_rank") and count == expected + 1:
        return None
    return count != expected and f"groups were restarted {count} times instead of {expected}"


def steps(case, stock, ours):
    """No step is trained twice, except those since the last checkpoint after a total loss, or of an unfinished window."""
    last_steps = {one.pid: index for index, one in enumerate(ours.batches)}
    latest = 0
    alive_until = 0
    """The index of the last batch of any process that has appeared so far."""
    for index, batch in enumerate(ours.batches):
        earliest = latest - (latest - 1) % SAVE_EVERY if case.fault == "total_loss" else latest
        if case.windows != "none":
            saved = min(latest, LAST_SAVE_BEFORE_LOSS)
            earliest = saved - (saved - 1) % WINDOW
        if index > alive_until and batch.step < earliest:
            return f"the job went back from step {latest} to step {batch.step}"
        latest = max(latest, batch.step)
        alive_until = max(alive_until, last_steps[batch.pid])
    return latest != STEPS and f"the last step is {latest} instead of {STEPS}"


def samples(case, stock, ours):
    """Each batch is computed in its step. A group that dies or joins computes others too, which ``weights`` shows not to count."""
    theirs, own = ({(one.step, *one.samples) for one in run.batches} for run in (stock, ours))
    last = _last_exact_step(case, ours)
    missing = sorted({one[0] for one in theirs - own if one[0] <= last})
    return missing and f"the steps {missing} lack batches of the stock job"


def nan(case, stock, ours):
    """The NaN has struck, so a batch of its step is computed again. ``weights`` shows that it counts once."""
    theirs, own = (sum(one.step == NAN_STEP for one in run.batches) for run in (stock, ours))
    return case.nan and own <= theirs and f"no batch of step {NAN_STEP} was computed again"


def files(case, stock, ours):
    theirs = outputs.file_names(stock.output)
    own = outputs.file_names(ours.output)
    extra = {name for name in own - theirs if not _OUR_FILES.fullmatch(name)}
    for launch in ours.launches[:-1]:  # A job that leaves may save its last step, or the one before it.
        step = max(one.step for one in launch.reports)
        extra = {
            name
            for name in extra
            if not re.match(rf"(\.torchft_plus/left-\d+/)?\w+[-=]({step}|{step - 1})\b", name)
        }
    return (extra or theirs - own) and f"missing: {sorted(theirs - own)}; extra: {sorted(extra)}"


def dumps(case, stock, ours):
    """TorchTitan's further files have the stock job's names. A group has no trace of a step that it has missed."""
    if not case.validates:
        return None
    folder = ours.output.parent / "dump"
    theirs = outputs.dumped_names(stock.output.parent / "dump")
    own = outputs.dumped_names(folder)
    extra = {name for name in own - theirs if not re.fullmatch(r"replica_\d/config.json", name)}
    missing = theirs - own
    missed = {name for name in missing if f"iteration_{STEPS if case.near_the_end else STEPS // 2}/" in name}
    if case.fault == "kill" and len(missed) <= case.ranks:
        missing -= missed
    traces = folder.glob("profiling/traces/*/*")
    misnamed = [one for one in traces if one.parent.name != f"iteration_{outputs.traced_step(one)}"]
    return (
        extra or missing or misnamed
    ) and f"missing: {missing}; extra: {extra}; of another step: {misnamed}"


def curves(case, stock, ours):
    """Each of the stock job's points exists, and has its value unless it measures the machine."""
    if not (stock.output.parent / "dump/tb").exists():
        assert not case.validates, "the stock job has logged nothing"
        return None
    theirs, own = (outputs.curves(run.output.parent / "dump") for run in (stock, ours))
    wrong = {}
    last = _last_exact_step(case, ours)
    for (tag, step), value in theirs.items():
        if step > last:
            continue
        if (tag, step) not in own:
            wrong.setdefault(tag, f"{tag} lacks step {step}")
        elif not (
            _MEASURED.search(tag) or math.isclose(own[tag, step], value, rel_tol=10 * _tolerance(case))
        ):
            wrong.setdefault(tag, f"{tag} is {own[tag, step]} instead of {value} in step {step}")
    return ", ".join(wrong.values())


def others(case, stock, ours):
    """Another run's files are as the stock job leaves them, and each of two Lightning jobs has its own logs."""
    home = ours.output.parent
    versions = sorted(one.name for one in home.glob("lightning_logs/version_*"))
    launches = len(ours.launches) if case.asks_to_resume else 1  # An autosave continues its job's version.
    expected = [f"version_{number}" for number in range(1 + launches)]
    shares_logs = case.has(front_end=LIGHTNINGS, other_job=("before", "beside")) and home.name != "beside"
    if shares_logs and versions != expected:
        return f"the logs are in {versions} instead of {expected}"
    changed = other_runs.intact(stock.output.parent) ^ other_runs.intact(home)
    return changed and f"only one of the jobs has changed {sorted(changed)}"


def weights(case, stock, ours):
    """Every checkpoint counts, and not only the final model."""
    expected = _saved_weights(stock)
    assert expected, "the stock job has saved no weights"
    sent = STEPS - DELAY if case.windows == "streaming" else STEPS  # A delayed sync lacks the last steps.
    assert any(
        one[:sent].any(dim=1).all() for saved in expected.values() for one in _tallies(saved).values()
    ), "the stock job has saved no tally of all steps"
    if case.shortens_steps():
        last = _last_exact_step(case, ours)
        expected = {name: one for name, one in expected.items() if _step_of(name) <= last}
        assert expected, "a group has failed before the first checkpoint"
    wrong = []
    for name, theirs in expected.items():
        if not (ours.output / name).exists():
            continue
        own = outputs.weights(ours.output / name)
        if _layout(own) != _layout(theirs):
            wrong.append(f"{name} has other tensors: {sorted(_layout(own) ^ _layout(theirs))}")
            continue
        gap = max((own[key].double() - one).abs().nan_to_num(1e9).max() for key, one in theirs.items())
        if gap > _tolerance(case):
            wrong.append(f"{name} differs by {gap:.2g}")
        if miscounted := miscounted_steps(theirs, own):
            wrong.append(f"{name} has counted other samples in the steps {miscounted}")
    return ", ".join(wrong)


def _saved_weights(run):
    """Return the tensors of each file that holds a model, by its name."""
    files = (one for one in sorted(run.output.rglob("*")) if one.is_file() and not other_runs.is_planted(one))
    return {one.relative_to(run.output): tensors for one in files if (tensors := outputs.weights(one))}


def _step_of(name):
    return int(re.search(r"\d+", str(name))[0])


def _tolerance(case):
    if case.windows != "none":
        return WINDOWS_TOLERANCE
    return ROUNDED_ATTENTION_TOLERANCE if case.rounds_attention else TOLERANCE[case.precision]


def miscounted_steps(theirs, own):
    """Return the steps in which two models have not given each sample the same weight."""
    found = []
    for key, tally in _tallies(theirs).items():
        agrees = own[key].double().isclose(tally.double(), rtol=TALLY_TOLERANCE, atol=0)
        found += [step for step, row in enumerate(agrees, 1) if not row.all()]
    return found


def _tallies(tensors):
    return {name: one for name, one in tensors.items() if "tally" in name.split(".")}


def _layout(tensors):
    return {(name, tuple(one.shape), str(one.dtype)) for name, one in tensors.items()}


CHECKS = (status, verdict, recovery, restarts, steps, samples, nan, files, dumps, curves, others, weights)
