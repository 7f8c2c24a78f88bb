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
from functools import cache, partial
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
    earlier_folders: set[_EarlierFolder] = set()

    def link_new_entries() -> None:
        for earlier in earlier_folders:
            earlier.link_new_entries()

    @contextmanager
    def start(step: int) -> Generator[Any]:
        with ExitStack() as stack:
            stack.callback(link_new_entries)  # A profiler may also write when it ends.
            # A profiler reads its rank when it starts.
            with session.context.loaders.identity(session.virtual_group):
                stock = stack.enter_context(build_in_job(global_step=step))
            for name in _folders_in(config):
                if earlier := _lead_to_job(session.plugin, base_folder, name):
                    earlier_folders.add(earlier)
            yield stock

    return Profiler(start, _discard_trace, link_new_entries, global_step, session.profilers)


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


@dataclasses.dataclass(frozen=True)
class _EarlierFolder:
    """A real folder where the link to the job's folder belongs, as a run of release 0.5.0 leaves it."""

    path: Path
    job_folder: Path

    def link_new_entries(self) -> None:
        """Add a link for each entry of the job's folder whose name is free here."""
        if self.path.is_relative_to(self.job_folder):
            return  # That is ``dump_folder`` itself, which also holds the checkpoints and the groups' folders.
        with contextlib.suppress(OSError):
            for name in set(os.listdir(self.job_folder)) - set(os.listdir(self.path)):
                _link(self.path / name, self.job_folder / name)


def _lead_to_job(plugin: TitanConfig, folder: str, name: str) -> _EarlierFolder | None:
    """Let the group's own ``folder`` lead to the job's files too, because programs for release 0.5.0 look there.

    Returns:
        The folder that is in the way of a single link, if there is one. It needs a link for each later entry.
    """
    own = Path(folder, name)
    target = Path(os.path.realpath(Path(_job_folder(plugin, folder), name)))
    if not os.path.isdir(target):
        return None
    _link(own, target)
    place = Path(os.path.realpath(own))
    if place == target or not os.path.isdir(place):
        return None
    earlier = _EarlierFolder(place, target)
    earlier.link_new_entries()
    if os.environ.get("RANK", "0") == "0":
        _warn_once(earlier)
    return earlier


def _link(link: Path, target: Path) -> None:
    with contextlib.suppress(OSError):  # It exists, or this storage has no links.
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(target, os.path.realpath(link.parent)))


@cache
def _warn_once(earlier: _EarlierFolder) -> None:
    logger.warning(
        "%s already exists, and keeps its files. This run writes to %s, and names its files by the rank in the whole job."
        " The earlier folder gets a link to each new entry, unless it has one of that name or cannot hold the link",
        earlier.path,
        earlier.job_folder,
    )
