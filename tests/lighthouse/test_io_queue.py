"""Queued writes keep their order, count what they drop, and survive forks and exits."""

from __future__ import annotations

import logging
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from lighthouse.common.io_queue import IoQueue, flush_all
from lighthouse.common.log_file import QueuedLog
from lighthouse.common.queued_logging import vital_thread


def test_a_full_queue_drops_data_and_the_log_says_how_much(tmp_path: Path) -> None:
    io_queue, disk = IoQueue("small", 3_000), threading.Event()
    log = QueuedLog(tmp_path / "log", 1 << 20, io_queue)
    io_queue.submit(lambda: disk.wait(60))
    for letter in "abcde":
        log.append(f"{letter * 999}\n".encode())
    log.close()
    assert not io_queue.flush(0.01) and not log.path.exists()
    disk.set()
    assert io_queue.flush(30)
    gap = "--- 3000 bytes were dropped: the disk did not keep up"
    assert log.path.read_text().splitlines() == ["a" * 999, "b" * 999, gap]
    assert "small" not in [thread.name for thread in threading.enumerate()]


def test_a_fork_repeats_nothing_and_the_exit_waits_for_the_queue() -> None:
    code = """
import atexit, os, time
atexit.register(lambda: pid and say("late"))
from lighthouse.common.queued_logging import say
from lighthouse.common.io_queue import IoQueue
io_queue, (reading, writing) = IoQueue("slow"), os.pipe()
io_queue.submit(lambda: (os.read(reading, 1), time.sleep(0.2), 1 / 0))
io_queue.submit(lambda: print("parent"))
if pid := os.fork():
    os.wait()
    os.write(writing, b"x")
else:
    io_queue.submit(lambda: print("child"))
"""
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True
    )
    assert result.stdout.split() == ["child", "parent"]
    assert "ZeroDivisionError" in result.stderr and result.stderr.endswith("late\n")


def test_a_vital_thread_does_not_wait_for_a_handler_that_another_thread_holds(tmp_path: Path) -> None:
    logger, handler, values = logging.Logger("library"), logging.FileHandler(tmp_path / "log"), [1]
    logger.addHandler(handler)

    def log() -> None:
        with vital_thread():
            logger.error("100%% of %s", values, exc_info=KeyError("cause"))

    with handler.lock:
        (thread := threading.Thread(target=log)).start()
        thread.join(30)
        assert not thread.is_alive()
        values.append(2)
    assert flush_all(30)
    handler.close()
    assert (tmp_path / "log").read_text() == "100% of [1]\nKeyError: 'cause'\n"


def test_silent_storage_costs_the_limit_once(monkeypatch: pytest.MonkeyPatch) -> None:
    io_queues, limits_s = [IoQueue(name) for name in "abc"], list[float]()
    monkeypatch.setattr("lighthouse.common.io_queue._io_queues", io_queues)
    monkeypatch.setattr("lighthouse.common.io_queue._expired_s", set[float]())
    for io_queue in io_queues:
        monkeypatch.setattr(io_queue, "flush", lambda limit_s, _: limits_s.append(limit_s))
    assert not any(flush_all(limit_s) for limit_s in (5, 1800, 1800))
    assert [limit_s for limit_s in limits_s if limit_s > 1] == [5, 1800]
