"""Holds a worker's training loop between blocks of steps, so that several jobs can take turns on one GPU."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import torch
from torch.profiler import ProfilerActivity, profile

from benchmarks.gpu import trace
from benchmarks.harness.channel import Channel

Block = Generator[None, None, dict[str, Any]]
"""Yields before each of its steps, and returns the answer to its command."""


def blocks(channel: Channel, model: torch.nn.Module) -> Iterator[None]:
    """Run a block for each command. Advance this before the first step and after each one.

    A command has the number of ``steps``. With ``trace``, they are profiled into that file, and with ``is_cold`` they
    are not preceded by an uncounted step.
    """
    forwards: list[None] = []
    model.register_forward_pre_hook(lambda *_: forwards.append(None))
    parameters = list(model.parameters())
    channel.send(parameters=sum(one.numel() for one in parameters), tensors=len(parameters))
    for command in channel:
        if "trace" in command:
            answer = yield from _profiled(command["steps"], Path(command["trace"]), command["with_host"])
        else:
            if not command.get("is_cold"):
                yield
            forwards.clear()
            answer = yield from _timed(command["steps"])
            answer["forwards"] = len(forwards) / command["steps"]
        channel.send(**answer)
    os._exit(0)


def _timed(steps: int) -> Block:
    """On a GPU the clock is the device's, because a wait for it would take away the host's lead."""
    if not torch.cuda.is_available():
        began_s = time.perf_counter()
        yield from [None] * steps
        return {"step_ms": 1000 * (time.perf_counter() - began_s) / steps}
    began, ended = (torch.cuda.Event(enable_timing=True) for _ in range(2))
    began.record()
    yield from [None] * steps
    ended.record()
    ended.synchronize()
    return {"step_ms": began.elapsed_time(ended) / steps}


def _profiled(steps: int, file: Path, with_host: bool) -> Block:
    """Recording the host's functions slows the host down, and so lengthens the idle time."""
    activities = [ProfilerActivity.CUDA] if torch.cuda.is_available() else []
    if with_host or not activities:
        activities.append(ProfilerActivity.CPU)
    with profile(activities=activities, with_stack=with_host) as profiler:
        yield
        _mark()
        yield from [None] * steps
        _mark()
        if torch.cuda.is_available():
            torch.cuda.synchronize()
    profiler.export_chrome_trace(str(file))
    events = json.loads(file.read_text(errors="replace"), strict=False)["traceEvents"]
    return {"profile": trace.per_step(events, steps)}


def _mark() -> None:
    if torch.cuda.is_available():
        torch.cuda._sleep(1)
