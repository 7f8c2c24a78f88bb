"""The manual's table of deadlines agrees with the code, and every time limit is explained and keeps promise P14."""

import dataclasses
import re
from pathlib import Path
from typing import NamedTuple

import pytest
from support.deadline_scan import limits_in, scan

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.communicators.nccl import settings as nccl_settings
from torchft_plus.core.config.run_file import FaultTolerance, Launch, LighthouseTable
from torchft_plus.core.process import deadlines
from torchft_plus.tools.render import kubernetes_pods

PAGE, FIXED = (Path(__file__).parents[2] / "docs/deadlines.md").read_text().split("## Fixed limits")
FIXED_THAT_CAN_COST_THE_STATE_S = (
    nccl_settings._STUCK_KERNEL_MS / 1000,
    kubernetes_pods._HOST_POD_S,
    deadlines.WEIGHTS_NEEDED_S,
)
AFTER_AN_ORDER_TO_STOP = {
    "Ranks to exit after `launch.deadline_s`, or after a stop if they keep taking steps",
    "The Lighthouse or a joiner to release a group that was asked to leave",
}
NOT_DEADLINES = {
    "lighthouse/core/blame.py": "MAX_DELAY_MS",
    "lighthouse/history/bad_hosts.py": "_DAY_S",
    "lighthouse/history/charts.py": "_IDLE_AFTER_S",
    "lighthouse/history/stragglers.py": "_ALWAYS_S _LEAST_S _LONG_WAIT_S _RECOVERY_S",
    "torchft_plus/core/communicators/gloo.py": "_NEVER",
    "torchft_plus/core/config/chaos.py": "DEFAULT_FOR_S",
    "torchft_plus/core/device/environment.py": "_WATCHDOG_MARGIN_S",
    "torchft_plus/core/launch/display/scheduler_messages.py": "_PERIOD_S",
    "torchft_plus/core/manager/injected/faults.py": "CLOCK_JUMP_S",
    "torchft_plus/core/manager/job/peers/barriers.py": "_BUSY_AFTER_MS",
    "torchft_plus/core/state/joiner/fetch_worker.py": "_LATE_SECONDS _MOST_SECONDS",
}
"""Thresholds, delays and other durations that limit no wait, by file."""
PARTS_OF_FORMULAS = {
    "lighthouse/core/interface.py": "join_timeout_ms restart_timeout_ms",
    "torchft_plus/core/launch/own_lighthouse/lighthouse_probe.py": "_SHORTEST_PATIENCE_S",
}
"""Defaults and lower bounds that the table describes."""


class Row(NamedTuple):
    heading: str
    default_s: float
    set_by: str


def _rows():
    """Yield what each row of the table waits for, and the row."""
    heading = ""
    for waits_for, limit in re.findall(r"^\| (.+?) \| ?(.*?) \|", PAGE, re.MULTILINE)[2:]:
        if waits_for.startswith("**"):
            heading = waits_for.strip("*")
        else:
            number, unit, set_by = re.fullmatch(r"([\d.]+) (s|min): (.+)", limit).groups()
            yield waits_for, Row(heading, float(number) * (60 if unit == "min" else 1), set_by)


def _defaults(table, prefix=""):
    for name, value in ((field.name, getattr(table, field.name)) for field in dataclasses.fields(table)):
        yield from _defaults(value, prefix) if dataclasses.is_dataclass(value) else [(prefix + name, value)]


KEYS = dict([*_defaults(FaultTolerance()), *_defaults(LighthouseTable()), *_defaults(Launch(), "launch.")])
ROWS = dict(_rows())


def _seconds(set_by, keys=KEYS):
    """Evaluate the formula, which ends at the first comma outside parentheses."""
    formula = re.match(r"(\([^)]*\)|[^,])*", set_by)[0]
    formula = re.sub(
        r"`(.+?)`", lambda key: str(keys[key[1]] / (1000 if key[1].endswith("_ms") else 1)), formula
    )
    return eval(re.sub(r" s\b", "", formula).replace(" x ", " * "))


def test_only_a_long_limit_or_an_order_to_stop_destroys_the_newest_state():
    short = {
        waits_for
        for waits_for, row in ROWS.items()
        if row.heading == "Can cost the newest state" and row.default_s < 1800
    }
    assert short == AFTER_AN_ORDER_TO_STOP
    assert min(FIXED_THAT_CAN_COST_THE_STATE_S) >= 1800
    listed = re.findall(r"\| (\d+) min \|", FIXED.partition("**Can cost a process**")[0])
    assert tuple(60 * int(minutes) for minutes in listed) == FIXED_THAT_CAN_COST_THE_STATE_S


@pytest.mark.parametrize("waits_for", ROWS)
def test_a_configured_deadline_names_real_keys_and_their_default(waits_for):
    row = ROWS[waits_for]
    assert set() < set(re.findall(r"`(.+?)`", row.set_by)) <= KEYS.keys()
    assert _seconds(row.set_by) == pytest.approx(row.default_s)


def test_every_key_for_a_time_limit_is_in_the_table():
    limits = {key for key in KEYS if re.search(r"(timeout|deadline|grace|limit|wait|start)_m?s$", key)}
    assert limits - set(re.findall(r"`(.+?)`", PAGE)) == set()


def test_a_group_without_a_launcher_has_the_default_grace():
    assert 1000 * KEYS["launch.stop_grace_s"] == deadlines.DEFAULT_STOP_GRACE_MS


def test_the_formulas_are_those_of_timeouts():
    timeouts = Timeouts(240_000)
    limits_ms = {
        "A heartbeat of any rank": timeouts.heartbeat_timeout_ms,
        "A quorum's communicators": timeouts.configure_ms,
        "The other groups' votes": timeouts.vote_ms,
        "The Lighthouse or a joiner to release a group that was asked to leave": timeouts.shutdown_ms,
        "A silent leader, or a hung group that may hold the only state": timeouts.long_limit_ms(
            KEYS["busy_timeout_ms"]
        ),
        "The next MiB from a donor": timeouts.transfer_stall_ms,
    }
    keys = KEYS | {"timeout_ms": timeouts.timeout_ms}
    assert {name: 1000 * _seconds(ROWS[name].set_by, keys) for name in limits_ms} == limits_ms


@pytest.mark.slow
def test_every_deadline_is_a_constant_with_a_docstring():
    """An interval is no deadline, and has a word such as POLL or EVERY in its name."""
    known = [*NOT_DEADLINES.items(), *PARTS_OF_FORMULAS.items()]
    assert {(file, name) for file, _, name in scan()} == {
        (file, name) for file, names in known for name in names.split()
    }


@pytest.mark.parametrize(
    "source",
    [
        "_KILL_S = 30.0",
        "_POLL_S, LIMIT_MS = 0.1, 2 * 1000",
        "LIMIT: timedelta = timedelta(seconds=5)",
        "thread.join(5)",
        "event.wait(min(left_s, 2))",
        "call(timeout=timedelta(seconds=5))",
        "def call(address, *, timeout_s=5): ...",
        "end_s = time.monotonic() + 5",
    ],
)
def test_the_scan_finds_a_planted_limit(source):
    assert len(list(limits_in(source))) == 1


def test_the_scan_passes_intervals_and_explained_limits():
    assert not list(limits_in("_POLL_S = 0.1; KILL_S = 5; 'Why.'; BYTES_PER_S = 9; call(timeout=0)"))
