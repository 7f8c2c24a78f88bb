"""When an agent exits, and with which status."""

from __future__ import annotations

import pytest

from torchft_plus.core.launch.host.departure import DUPLICATE, LEFT, ORPHANED, SIGNALLED, Departure

GRACE_S = 100.0


def departure_after(*causes: str, orphaned_status: int = ORPHANED) -> Departure:
    departure = Departure(GRACE_S, orphaned_status)
    actions = {
        "signal": lambda: departure.on_signal(0),
        "outage": lambda: departure.on_outage("no launcher", 0),
        "end": lambda: departure.on_dismissal(LEFT, "the run is over", 0),
        "replacement": lambda: departure.on_dismissal(DUPLICATE, "replaced", 0),
        "admission": departure.on_admission,
    }
    for cause in causes:
        actions[cause]()
    return departure


@pytest.mark.parametrize(
    ("causes", "status"),
    [
        ("signal", SIGNALLED),
        ("outage", ORPHANED),
        ("end", LEFT),
        ("replacement", DUPLICATE),
        ("signal outage", SIGNALLED),
        ("signal end", SIGNALLED),
        ("signal replacement", DUPLICATE),
        ("signal admission", SIGNALLED),
        ("outage end", LEFT),
        ("outage signal admission", SIGNALLED),
        ("end admission", LEFT),
    ],
)
def test_ranks_get_the_grace_period_and_an_agent_without_ranks_does_not_wait(
    causes: str, status: int
) -> None:
    assert departure_after(*causes.split()).poll(False, 0) == status
    departure = departure_after(*causes.split())
    assert departure.poll(True, GRACE_S) is None
    assert departure.poll(True, GRACE_S + 1) == status


def test_a_later_signal_does_not_extend_the_grace_period() -> None:
    departure = departure_after("end")
    departure.on_signal(GRACE_S)
    assert departure.poll(True, GRACE_S + 1) == SIGNALLED


def test_only_an_orphan_that_was_not_signalled_completes_its_pod() -> None:
    assert departure_after("outage", orphaned_status=LEFT).poll(False, 0) == LEFT
    assert departure_after("outage", "signal", orphaned_status=LEFT).poll(False, 0) == SIGNALLED


@pytest.mark.parametrize("returns", [False, True])
def test_an_orphan_looks_for_a_launcher_again_after_the_save(returns: bool) -> None:
    departure = departure_after("outage")
    assert departure.poll(True, 10) is None
    assert not departure.may_connect(has_ranks=True)
    assert departure.poll(False, 11) is None
    assert departure.may_connect(has_ranks=False)
    if returns:
        departure.on_admission()
    assert departure.poll(False, 20) == (None if returns else ORPHANED)
    assert departure.has_begun != returns


def test_a_signalled_agent_reconnects_but_a_dismissed_one_does_not() -> None:
    assert departure_after("signal").may_connect(has_ranks=True)
    assert not departure_after("replacement").may_connect(has_ranks=True)
