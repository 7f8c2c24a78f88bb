"""Gives the files of torchtitan's profilers and structured logger the folders and the ranks that they have in the stock job.

``dump_folder`` itself stays the group's own, because a user's component may name its files by the rank in the group.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import logging
import os
import shutil
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch

from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.fields import with_members
from torchft_plus.titan.training.data import GroupPlace, VirtualGroup
from torchft_plus.titan.training.profiling import Profiler
from torchft_plus.titan.training.session import Session

logger = logging.getLogger(__name__)


def start_structured_log(plugin: TitanConfig, settings: Any) -> None:
    """Call before torchtitan's entry point, whose own call then does nothing. torchtitan 0.2 has no such log."""
    if not (plugin.fault_tolerance.enable and settings.debug.enable_structured_logging):
        return
    stages = settings.parallelism.pipeline_parallel_degree
    place = GroupPlace(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), stages)
    rank, _ = place.in_stock_job(VirtualGroup(plugin.replica_index, plugin.group_size))
    module = importlib.import_module("torchtitan.observability.structured_logger")
    module.init_structured_logger(
        source="training", output_dir=_job_folder(plugin, settings.dump_folder), rank=rank
    )
    _lead_to_job(plugin, settings.dump_folder, "structured_logs")


def copy_saved_config(plugin: TitanConfig, folder: str, name: str | None) -> None:
    """Copy the first group's ``save_config_file`` from its own ``folder`` to the job's."""
    if not name or plugin.replica_index or torch.distributed.get_rank():
        return
    target = Path(_job_folder(plugin, folder), name)
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(shutil.SameFileError):
            shutil.copyfile(Path(folder, name), target)
    except OSError as error:
        logger.warning("the configuration could not be copied to %s: %s", target, error)


def with_job_profiler(config: Any, session: Session) -> Any:
    """Return a copy of a profiler's config that builds a ``job_profiler``."""
    kind: Any = config.__class__

    def build(own: Any, **named: Any) -> Profiler:
        return job_profiler(session, kind.build, own, **named)

    return with_members(config, build=build)


def job_profiler(
    session: Session,
    build: Callable[..., AbstractContextManager[Any]],
    config: Any,
    *,
    global_step: int = 0,
    base_folder: str = "",
    **named: Any,
) -> Profiler:
    """Return a profiler that follows the run's steps. The arguments after ``build`` are that function's."""
    build_in_job = partial(build, config, base_folder=_job_folder(session.plugin, base_folder), **named)

    @contextmanager
    def start(step: int) -> Generator[Any]:
        with ExitStack() as stack:
            # A profiler reads its rank when it starts.
            with session.context.loaders.identity(session.virtual_group):
                stock = stack.enter_context(build_in_job(global_step=step))
            for name in _folders_in(config):
                _lead_to_job(session.plugin, base_folder, name)
            yield stock

    return Profiler(start, _discard_trace, global_step, session.profilers)


def _discard_trace(profiler: Any) -> None:
    """Keep a profiler from writing its trace.

    torch's profiler is the object itself in 0.2, its attribute in 0.3 and 0.4, and within its ``trace`` in 0.5.
    """
    trace = getattr(profiler, "trace", None)
    for one in (profiler, getattr(profiler, "torch_profiler", None), getattr(trace, "_torch_profiler", None)):
        if isinstance(one, torch.profiler.profile):
            one.on_trace_ready = None


def _job_folder(plugin: TitanConfig, folder: str) -> str:
    """Undo ``config.own_folder``."""
    parent, name = os.path.split(folder)
    return (parent or ".") if name == plugin.replica_name else folder


def _folders_in(config: Any) -> Iterator[str]:
    for field in dataclasses.fields(config):
        value = getattr(config, field.name)
        if dataclasses.is_dataclass(value):
            yield from _folders_in(value)
        elif field.name.endswith("_folder") and isinstance(value, str):
            yield value


def _lead_to_job(plugin: TitanConfig, folder: str, name: str) -> None:
    """Give the group's own ``folder`` a link to the job's folder ``name``."""
    link = Path(folder, name)
    target = os.path.realpath(Path(_job_folder(plugin, folder), name))
    if os.path.isdir(target):
        with contextlib.suppress(OSError):  # The name is taken, or this storage has no links.
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(os.path.relpath(target, os.path.realpath(link.parent)))
