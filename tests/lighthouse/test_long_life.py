"""A Lighthouse in odd circumstances: late in the century, without a home."""

from __future__ import annotations

import pwd

import pytest

from lighthouse import cli
from lighthouse.core.quorum_core import COUNTER_BITS, epoch_of
from lighthouse.wire import MAX_NUMBER

YEAR_S = 31_557_600


def test_ids_follow_the_clock_for_a_century_and_fit_the_wire_for_ever() -> None:
    for year in range(2020, 2130):
        seconds = (year - 1970) * YEAR_S
        assert epoch_of(seconds + 1) >= epoch_of(seconds) + 64
    assert (epoch_of(10_000 * YEAR_S) + 10**9) << COUNTER_BITS < MAX_NUMBER


def test_without_a_home_the_store_is_asked_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    assert cli.main(["--bind", "127.0.0.1:29510"]) == 1
    assert "give --store FILE" in capsys.readouterr().err
