"""The copy of a host's logs on its agent's standard output."""

from __future__ import annotations

import logging
import os
import re
import time
from pathlib import Path

import pytest

from torchft_plus.core.launch.host.output import Output, copying_to_stdout, write_note
from torchft_plus.core.launch.host.output_copy import Lines, OutputCopy


def test_only_complete_lines_are_copied() -> None:
    lines = Lines("a.0")
    assert lines.feed(b"lo") == b""
    assert lines.feed(b"ss 1\r\n 10%\r 20%\rlast \xff") == b"[a.0] loss 1\n[a.0]  10%\n[a.0]  20%\n"
    assert lines.finish() == b"[a.0] last \xff\n"
    assert lines.finish() == b""


def test_output_without_a_line_end_is_not_kept_for_ever() -> None:
    lines = Lines("a.0")
    copied = b"".join(lines.feed(b"x" * 1000) for _ in range(1000))
    assert copied.count(b"x") > 900_000
    assert (copied + lines.finish()).count(b"x") == 1_000_000


@pytest.mark.parametrize("is_blocking", [True, False])
def test_a_blocked_reader_loses_the_oldest_lines_and_learns_how_many(is_blocking: bool) -> None:
    reading, writing = os.pipe()
    os.set_blocking(writing, is_blocking)
    copy = OutputCopy(writing, limit_bytes=10_000)
    for number in range(5_000):
        copy.put(b"%099d\n" % number)
    copy.close(0.01)
    lines: list[bytes] = []
    with os.fdopen(reading, "rb") as pipe:
        while lines[-1:] != [b"%099d\n" % 4_999]:
            lines.append(pipe.readline())
    copy.close(10)
    os.close(writing)
    gaps = [int(gap[1]) for line in lines if (gap := re.match(rb"--- (\d+) lines were dropped", line))]
    assert sum(gaps) > 4_000
    assert sum(gaps) + len(lines) - len(gaps) == 5_000


def test_a_reader_that_has_gone_delays_nothing() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    copy = OutputCopy(writing)
    for _ in range(1_000):
        copy.put(bytes(1_000) + b"\n")
    began_s = time.monotonic()
    copy.close(60)
    assert time.monotonic() - began_s < 30
    os.close(writing)


def test_the_logs_and_the_agents_messages_share_one_stream(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    reading, writing = os.pipe()
    with copying_to_stdout():
        output = Output(reading, tmp_path / "waiting.log", 1 << 20)
        os.write(writing, b"built")
        output.add("stacks\n")
        output.move_to(tmp_path / "a.0.log", "--- incarnation 2\n")
        os.write(writing, b"no line end")
        output.close()
        write_note(tmp_path / "b.0.log", 1 << 20, "it cannot start")
        logging.getLogger("agent").error("the agent exits")
    os.close(writing)
    *copied, message = capfd.readouterr().out.splitlines()
    assert copied == [
        "[waiting] built",
        "[waiting] stacks",
        "[a.0] --- incarnation 2",
        "[a.0] no line end",
        "[b.0] it cannot start",
    ]
    assert message.endswith("the agent exits")
