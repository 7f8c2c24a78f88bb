"""Every time limit has its home in ``lighthouse.common.deadlines``, keeps promise P14, and is in the manual if users need it."""

import dataclasses
import re

import pytest
from support.deadline_scan import limits_in, scan
from support.deadline_table import PAGE, default_s, entries, updated_page

from lighthouse.common.deadlines import Configured, Cost
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.config.run_file import FaultTolerance, Launch, LighthouseTable

AFTER_AN_ORDER_TO_STOP = {"launcher.STOP_GRACE", "ranks.LEAVE"}
NOT_DEADLINES = {
    "lighthouse/client.py": "STABLE_SESSION_MS",
    "lighthouse/core/blame.py": "MAX_DELAY_MS",
    "lighthouse/history/charts.py": "_IDLE_AFTER_S",
    "lighthouse/history/host_causes.py": "_AFTER_FAILURE_S _AFTER_LOSS_S",
    "lighthouse/history/stalls.py": "WARM_UP_S",
    "lighthouse/history/stragglers.py": "_ALWAYS_S _LEAST_S _LONG_WAIT_S _RECOVERY_S",
    "lighthouse/server/histories.py": "HOLD_S",
    "lighthouse/server/weights.py": "OTHER_GROUPS_MS",
    "torchft_plus/core/communicators/gloo.py": "_NEVER",
    "torchft_plus/core/communicators/nccl/communicator.py": "_POST_S",
    "torchft_plus/core/communicators/reconfigurable/nccl.py": "_NEVER",
    "torchft_plus/core/config/chaos.py": "DEFAULT_FOR_S",
    "torchft_plus/core/config/strict_table.py": "_MOST_SECONDS",
    "torchft_plus/core/device/environment.py": "_WATCHDOG_MARGIN_S",
    "torchft_plus/core/launch/display/scheduler_messages.py": "_PERIOD_S",
    "torchft_plus/core/launch/host/oom_kills.py": "_FRESH_S",
    "torchft_plus/core/manager/protocol/relay.py": "WATCHED_MS",
    "torchft_plus/core/manager/injected/faults.py": "CLOCK_JUMP_S",
    "torchft_plus/core/manager/job/peers/barriers.py": "_BUSY_AFTER_MS _LONG_LOAD_S",
    "torchft_plus/core/reduce/recorded_work.py": "PATIENCE_S",
    "torchft_plus/tools/render/slurm.py": "WARNING_S",
    "torchft_plus/core/state/donor/snapshot_store.py": "_EARLY_CAPTURE_S",
    "torchft_plus/core/state/joiner/fetch_worker.py": "_LATE_SECONDS _LEAST_SECONDS _MOST_SECONDS",
    "torchft_plus/tools/verify/record.py": "_CLOCK_SLACK_S",
    "torchft_plus/tools/verify/session.py": "TRAINING_S",
}
"""Thresholds, delays and other durations that limit no wait, by file."""
PARTS_OF_FORMULAS = {
    "lighthouse/client.py": "MIN_SILENCE_MS",
    "lighthouse/core/barrier_service.py": "MIN_ABSENCE_MS",
    "lighthouse/core/interface.py": "join_timeout_ms restart_timeout_ms",
    "torchft_plus/core/launch/own_lighthouse/lighthouse_probe.py": "_SHORTEST_PATIENCE_S",
}
"""Defaults and lower bounds that a ``Configured`` describes."""


def _defaults(table, prefix=""):
    for name, value in ((field.name, getattr(table, field.name)) for field in dataclasses.fields(table)):
        yield from _defaults(value, prefix) if dataclasses.is_dataclass(value) else [(prefix + name, value)]


KEYS = dict([*_defaults(FaultTolerance()), *_defaults(LighthouseTable()), *_defaults(Launch(), "launch.")])
CONFIGURED = {name: entry for name, entry in entries().items() if isinstance(entry, Configured)}


def _seconds(set_by, keys=KEYS):
    """Evaluate the formula, which ends at the first comma outside parentheses."""
    formula = re.match(r"(\([^)]*\)|[^,])*", set_by)[0]
    formula = re.sub(
        r"`(.+?)`", lambda key: str(keys[key[1]] / (1000 if key[1].endswith("_ms") else 1)), formula
    )
    return eval(re.sub(r" s\b", "", formula).replace(" x ", " * "))


def test_the_manual_is_up_to_date():
    assert PAGE.read_text() == updated_page(), "run python tests/support/deadline_table.py"


def test_only_a_long_limit_or_an_order_to_stop_destroys_the_newest_state():
    short = {
        name for name, entry in entries().items() if entry.cost is Cost.STATE and default_s(entry) < 1800
    }
    assert short == AFTER_AN_ORDER_TO_STOP


@pytest.mark.parametrize("name", CONFIGURED)
def test_a_configured_deadline_names_real_keys_and_their_default(name):
    entry = CONFIGURED[name]
    assert set() < set(re.findall(r"`(.+?)`", entry.set_by)) <= KEYS.keys()
    assert _seconds(entry.set_by) == pytest.approx(entry.default_s)


def test_every_key_for_a_time_limit_is_in_the_table():
    limits = {key for key in KEYS if re.search(r"(timeout|deadline|grace|limit|wait|start)_m?s$", key)}
    without_effect = {"process_group_timeout_ms"}
    assert limits - set(re.findall(r"`(.+?)`", updated_page())) == without_effect


def test_the_formulas_are_those_of_timeouts():
    timeouts = Timeouts(240_000)
    limits_ms = {
        "ranks.HEARTBEAT": timeouts.heartbeat_timeout_ms,
        "ranks.BUILD": timeouts.configure_ms,
        "ranks.VOTES": timeouts.vote_ms,
        "ranks.LEAVE": timeouts.shutdown_ms,
        "ranks.LAST_HOLDER_HANGS": timeouts.long_limit_ms(KEYS["busy_timeout_ms"]),
        "state.DONOR_DATA": timeouts.transfer_stall_ms,
    }
    keys = KEYS | {"timeout_ms": timeouts.timeout_ms}
    assert {name: 1000 * _seconds(CONFIGURED[name].set_by, keys) for name in limits_ms} == limits_ms


@pytest.mark.slow
def test_no_deadline_is_defined_elsewhere():
    """Move a new one to ``lighthouse.common.deadlines``. An interval has a word such as POLL or EVERY in its name."""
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


def test_the_scan_passes_intervals_and_limits_from_the_home():
    assert not list(limits_in("_POLL_S = 0.1; KILL_S = deadlines.KILL.s; BYTES_PER_S = 9; call(timeout=0)"))
