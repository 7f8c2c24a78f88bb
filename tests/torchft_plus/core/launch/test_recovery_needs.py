"""``check`` estimates what a recovery needs."""

from __future__ import annotations

import pytest

from torchft_plus.cli import main


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        ("64000", "catch_up_max_mb: 16. The other groups wait unless each rank downloads 750.0 MB"),
        ("3999", "No step fits"),
        ("", "Set fault_tolerance.catch_up_max_mb"),
    ],
)
def test_check_prints_the_memory_and_rate_of_a_recovery(
    limit: str, expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    override = ["--fault_tolerance.catch_up_max_mb", limit] if limit else []
    flags = ["--replicas", "2", "--parameters-per-rank", "1000000000", *override]
    assert main(["check", *flags, "--", "python", __file__]) == 0
    printed = capsys.readouterr().out
    assert "a donor copies up to 12,000.0 MB" in printed and expected in printed
