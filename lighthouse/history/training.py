"""Adds up the launches of a training, for the field ``training`` of the report (docs/reference/reports.md). Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from lighthouse.history.causes import NO_HOST, cause_of, grouped, host_counts, manner_without_group
from lighthouse.history.charts import USEFUL
from lighthouse.history.ledger import START, TAIL, UNKNOWN, Cost, LaunchAccount, charge

BETWEEN = "between launches"
LOST = "steps that were lost"
ROLLED_BACK = "steps that were rolled back"


@dataclass(slots=True)
class Launch:
    """One launch of a training. Without logs it has no ``account``, and only its record is known."""

    folder: str
    began: float
    id: str = ""
    continues: str = ""
    """The ID of the launch whose checkpoint it has loaded, if that is known."""
    recorded_step: int | None = None
    """The commit that it resumed from, according to its record."""
    changes: Sequence[str] = ()
    account: LaunchAccount | None = None
    why_unread: str = ""


def training_of(launches: Sequence[Launch]) -> dict[str, Any]:
    """Return the totals of these launches, which are in order. The discarded steps are deducted from their accounts."""
    accounts = {number: one.account for number, one in enumerate(launches, 1) if one.account is not None}
    first_steps = _first_steps(launches)
    missing = _missing(launches, first_steps)
    _discard_steps(launches, first_steps)
    seconds = _seconds(launches, first_steps)
    costs = [(number, cost) for number, account in accounts.items() for cost in account.costs]
    causes = _by_cost(grouped((cost for _, cost in costs), lambda cost: cause_of(cost.failure)))
    cause_numbers = {id(cost): index for index, alike in enumerate(causes.values()) for cost in alike}
    hosts = _by_cost(grouped((cost for _, cost in costs), lambda cost: cost.failure.host or NO_HOST))
    trained = [account for account in accounts.values() if account.first_step is not None]
    gpu_s = sum(account.gpu_s for account in accounts.values())
    return {
        "began": launches[0].began,
        "time": max(_end_of(launch) for launch in launches),
        "steps": trained[-1].step if trained else 0,
        "steps_committed": sum(account.steps_committed for account in trained),
        "steps_lost": sum(account.steps_lost for account in trained),
        "steps_rolled_back": sum(account.steps_rolled_back for account in trained),
        "goodput": goodput_of(seconds),
        "account_s": seconds,
        "gpu_hours": _hours(gpu_s),
        "lost_gpu_hours": _hours(gpu_s - sum(one.useful_gpu_s + one.unknown_gpu_s for one in trained)),
        "failure_count": sum(not cost.is_of_communicator for _, cost in costs),
        "communicator_failure_count": sum(cost.is_of_communicator for _, cost in costs),
        "launches": [
            _launch(launch, first_step, launch is launches[-1])
            for launch, first_step in zip(launches, first_steps, strict=True)
        ],
        "failures": [_failure(cost, number, cause_numbers[id(cost)]) for number, cost in costs],
        "causes": [_cause(alike) for alike in causes.values()],
        "hosts": [_host(host, alike, cause_numbers) for host, alike in hosts.items()],
        "data": _data(accounts),
        "missing": missing,
    }


def _end_of(launch: Launch) -> float:
    return launch.began if launch.account is None else max(launch.began, launch.account.time)


def _first_steps(launches: Sequence[Launch]) -> list[int | None]:
    """Return the training step from which each launch has trained, or None if it has not."""
    window = max((one.account.steps_per_commit for one in launches if one.account is not None), default=1)
    steps: list[int | None] = []
    for launch in launches:
        if launch.account is not None and launch.account.first_step is not None:
            steps.append(launch.account.first_step)
        elif launch.account is None and launch.recorded_step is not None:
            steps.append(launch.recorded_step * window)
        else:
            steps.append(None)
    return steps


def _unlogged_ends(launches: Sequence[Launch], first_steps: Sequence[int | None]) -> dict[int, range]:
    """Return, by a launch's index, the steps that it must have taken after its logs end, since the next resumed there."""
    found: dict[int, range] = {}
    trained = [(index, step) for index, step in enumerate(first_steps) if step is not None]
    for (index, _), (later, resumed) in pairwise(trained):
        account = launches[index].account
        is_continued = launches[later].continues == launches[index].id
        if account is not None and is_continued and resumed > account.step:
            found[index] = range(account.step + 1, resumed + 1)
    return found


def _missing(launches: Sequence[Launch], first_steps: Sequence[int | None]) -> list[dict[str, Any]]:
    """Return what the totals lack. Each text continues "Launch 3"."""
    ends = _unlogged_ends(launches, first_steps)
    first = next((index for index, step in enumerate(first_steps) if step is not None), None)
    ids = {launch.id for launch in launches if launch.id}
    missing: list[dict[str, Any]] = []
    for index, launch in enumerate(launches):
        account = launch.account
        texts = [launch.why_unread] if account is None else list(account.missing)
        if index == first and first_steps[index] and launch.continues not in ids:
            texts.append(
                f"resumed from step {first_steps[index]}, and no record of earlier launches was found"
            )
        if account is not None and account.exit_code is None:
            why = (
                "it still runs, or was killed"
                if launch is launches[-1]
                else "it was killed, or its log is torn"
            )
            texts.append(f"has no end: {why}")
        if index in ends:
            texts.append(f"has no logs of steps {ends[index].start} to {ends[index][-1]}")
        missing += [{"launch": index + 1, "text": text} for text in texts]
    return missing


def _discard_steps(launches: Sequence[Launch], first_steps: Sequence[int | None]) -> None:
    """Follow the checkpoints back from the newest launch, and discard all steps that are not on that path."""
    ids = {launch.id for launch in launches if launch.id}
    kept_until: int | None = None
    resumed = 0
    wanted = ""
    for launch, first_step in zip(reversed(launches), reversed(first_steps), strict=True):
        is_ancestor = wanted in ("", launch.id)
        if (account := launch.account) is not None and first_step is not None:
            if kept_until is None:
                kept_until = account.saved_step if account.has_lost_end else account.step
            # The next launch may have resumed from a save that this one has not logged.
            saved_step = max(account.saved_step, resumed if resumed <= account.step else 0)
            _discard(account, max(first_step, kept_until) if is_ancestor else first_step, saved_step)
        if first_step is not None:
            resumed = first_step
            if is_ancestor:
                kept_until = first_step if kept_until is None else min(kept_until, first_step)
        if is_ancestor and kept_until is not None and (wanted or first_step is not None):
            wanted = launch.continues if launch.continues in ids else ""


def _discard(account: LaunchAccount, kept_until: int, saved_step: int) -> None:
    """Count the steps after ``kept_until`` as rolled back if they were saved, and otherwise as lost."""
    kept_until = min(kept_until, account.step)
    saved_step = min(max(saved_step, kept_until), account.step)
    account.steps_lost += account.step - saved_step
    account.steps_rolled_back += saved_step - kept_until
    seconds, gpu_s = account.useful.after(kept_until)
    lost_s, lost_gpu_s = account.useful.after(saved_step)
    account.seconds[USEFUL] -= seconds
    account.seconds[LOST] += lost_s
    account.seconds[ROLLED_BACK] += seconds - lost_s
    account.useful_gpu_s -= gpu_s
    charge(account.last_costs, lost_s, lost_gpu_s)


def _seconds(launches: Sequence[Launch], first_steps: Sequence[int | None]) -> dict[str, float]:
    """Give each second of the training one cause. If launches overlap, that time belongs to the earlier one."""
    ends = _unlogged_ends(launches, first_steps)
    totals = defaultdict[str, float](float)
    until = launches[0].began
    gap = BETWEEN
    for index, launch in enumerate(launches):
        began = launch.began if launch.account is None else max(launch.began, launch.account.began)
        totals[gap] += max(0.0, began - until)
        gap = UNKNOWN if launch.account is None or index in ends else BETWEEN
        overlap_s = max(0.0, until - began)
        spent = launch.account.seconds.items() if launch.account else ()
        for cause, seconds in sorted(spent, key=lambda item: (item[0] != START, item[0] == USEFUL)):
            shared_s = min(overlap_s, seconds)
            overlap_s -= shared_s
            totals[UNKNOWN if cause == TAIL and index in ends else cause] += seconds - shared_s
        until = max(until, _end_of(launch))
    by_size = sorted(totals.items(), key=lambda item: -item[1])
    return {cause: round(seconds, 3) for cause, seconds in by_size if round(seconds, 3) > 0}


def goodput_of(seconds: Mapping[str, float]) -> float | None:
    """Return the useful share of the time that the logs cover."""
    known_s = sum(seconds.values()) - seconds.get(UNKNOWN, 0.0)
    return round(max(0.0, seconds.get(USEFUL, 0.0)) / known_s, 6) if known_s > 1e-6 else None


def _hours(seconds: float) -> float:
    return round(max(0.0, seconds) / 3_600, 9)


def _by_cost(groups: dict[str, list[Cost]]) -> dict[str, list[Cost]]:
    return dict(sorted(groups.items(), key=lambda group: -sum(cost.gpu_s for cost in group[1])))


def _launch(launch: Launch, first_step: int | None, is_last: bool) -> dict[str, Any]:
    entry = {
        "folder": launch.folder,
        "began": launch.began,
        "first_step": first_step,
        "changes": list(launch.changes),
    }
    if (account := launch.account) is None:
        return entry | {"state": "no logs"}
    return entry | {
        "state": "no end" if account.exit_code is None and not is_last else account.state,
        "time": _end_of(launch),
        "exit_code": account.exit_code,
        "reason": account.reason,
        "groups": account.groups,
        "steps": None if first_step is None else account.step,
        "steps_lost": account.steps_lost,
        "steps_rolled_back": account.steps_rolled_back,
        "goodput": goodput_of(account.seconds),
        "gpu_hours": _hours(account.gpu_s),
        "failure_count": sum(not cost.is_of_communicator for cost in account.costs),
    }


def _failure(cost: Cost, launch: int, cause: int) -> dict[str, Any]:
    failure = cost.failure
    return {
        "launch": launch,
        "cause": cause,
        "time": failure.time,
        "step": failure.step,
        "replica_id": failure.replica_id,
        "host": failure.host,
        "what": failure.what,
        "message": failure.message or failure.evidence,
        "injected": failure.injected,
        "cost_s": round(cost.seconds, 3),
        "gpu_hours": _hours(cost.gpu_s),
    }


def _totals(costs: Sequence[Cost]) -> dict[str, Any]:
    return {
        "count": len(costs),
        "first_time": costs[0].failure.time,
        "last_time": costs[-1].failure.time,
        "cost_s": round(sum(cost.seconds for cost in costs), 3),
        "gpu_hours": _hours(sum(cost.gpu_s for cost in costs)),
    }


def _cause(costs: Sequence[Cost]) -> dict[str, Any]:
    last = costs[-1].failure
    return _totals(costs) | {
        "what": manner_without_group(last),
        "message": last.message or last.evidence,
        "hosts": host_counts(cost.failure for cost in costs),
    }


def _host(host: str, costs: Sequence[Cost], cause_numbers: Mapping[int, int]) -> dict[str, Any]:
    commonest = next(iter(grouped(costs, lambda cost: str(cause_numbers[id(cost)]))))
    return {"host": host, "cause": int(commonest)} | _totals(costs)


def _data(accounts: Mapping[int, LaunchAccount]) -> list[dict[str, Any]]:
    """Return each batch that was named as bad, once, and then the newest list of skipped data."""
    bad: dict[str, dict[str, Any]] = {}
    skipped: list[dict[str, Any]] = []
    for number, account in accounts.items():
        for text, time in account.bad_data.items():
            bad.setdefault(text, {"kind": "bad", "launch": number, "time": time, "text": text})
        if account.skipped_data is not None:
            time, text = account.skipped_data
            if not skipped or skipped[0]["text"] != text:
                skipped = [{"kind": "skipped", "launch": number, "time": time, "text": text}]
    return [*bad.values(), *skipped]
