"""The folder in which a job without a checkpointer leaves its last step, if it ends before it has finished.

Nobody has asked for that save, and many jobs share the default ``dump_folder``. So the folder's name has a digest of the
settings and of the user's code, and only a job with the same ones continues from it.
"""

from __future__ import annotations

import dataclasses
import logging
import os
import re
from collections.abc import Mapping
from enum import Enum
from functools import partial
from types import FunctionType, ModuleType
from typing import Any

import torch

from lighthouse.common import ownership
from torchft_plus.core.config.urls import protocol_problem, without_password
from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.owner import FolderInUse, FolderOwner
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage import storage_at
from torchft_plus.core.manager.job.saves.storage_errors import retried
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process.command import digest
from torchft_plus.core.process.loaded_program import code_of_sources
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE, is_verifying
from torchft_plus.titan.config import TitanConfig

logger = logging.getLogger(__name__)

_PREFIX = "unfinished-"
_NOT_TRAINED = frozenset(
    [
        "checkpoint",
        "checkpointer",
        "comm",
        "dump_folder",
        "fault_tolerance",
        "job",
        "metrics",
        "profiler",
        "profiling",
    ]
)
"""The fields of torchtitan's config that do not change the model. Some of them differ between the groups."""
_MAX_DEPTH = 30


def folder_for(plugin: TitanConfig, config: Any) -> str:
    """Return the folder for torchtitan's ``config``, or an empty string if the job leaves nothing. Call before it is used."""
    base = plugin.dump_folder
    is_trial = is_verifying() or REHEARSAL_VARIABLE in os.environ
    if not (base and plugin.saves_unfinished) or is_trial or ("://" in base and protocol_problem(base)):
        return ""
    trained = {field.name for field in dataclasses.fields(config)} - _NOT_TRAINED
    table = plugin.fault_tolerance
    layout = [plugin.group_size, plugin.group_ranks, table.batch_mode, table.windows]
    values = {name: getattr(config, name) for name in trained}
    text = repr(_plain([plugin.function, layout, values, code_of_sources()]))
    return os.path.join(base if "://" in base else os.path.abspath(base), _PREFIX + digest(text))


def _plain(value: Any, depth: int = 0) -> object:
    """Return what is the same about ``value`` in every process of a command, and in the next job of a SLURM chain."""
    inner = partial(_plain, depth=depth + 1)
    if isinstance(value, str | os.PathLike):
        job_id = os.environ.get("SLURM_JOB_ID", "")
        return os.fspath(value).replace(job_id, "") if len(job_id) > 3 else os.fspath(value)
    if value is None or isinstance(value, int | float | bytes | Enum | torch.dtype | re.Pattern | range):
        return repr(value)
    kind = getattr(value, "__qualname__", type(value).__qualname__)
    if depth > _MAX_DEPTH or isinstance(value, type | ModuleType):
        return kind
    # What a function or an object refers to may be any large or circular structure, so little of it counts.
    shallow = partial(_plain, depth=max(depth + 1, _MAX_DEPTH - 4))
    if dataclasses.is_dataclass(value):
        return kind, inner(
            {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
        )
    if isinstance(value, partial):
        return inner([value.func, value.args, value.keywords])
    if isinstance(value, FunctionType):
        cells = [cell.cell_contents for cell in value.__closure__ or () if " empty" not in repr(cell)]
        code = value.__code__
        parts = [code.co_code, code.co_names, code.co_consts, value.__defaults__, value.__kwdefaults__, cells]
        return value.__module__, kind, shallow(parts)
    if isinstance(value, Mapping | set | frozenset):
        return sorted(repr(inner(item)) for item in (value.items() if isinstance(value, Mapping) else value))
    if isinstance(value, list | tuple):
        return list(map(inner, value))
    return kind, shallow(
        {name: one for name, one in getattr(value, "__dict__", {}).items() if name[0] != "_"}
    )


def saves_beside(folder: str) -> list[str]:
    """Return the folders of this and other unfinished jobs in its ``dump_folder``. Raises ``StorageUnavailable``."""
    base = os.path.dirname(folder)
    storage, path = storage_at(base)
    names = retried(partial(storage.names, path), without_password(base))
    return [os.path.join(base, name) for name in sorted(names) if name.startswith(_PREFIX)]


def remove(folder: str, settings: Settings) -> None:
    """Remove the folder of a job that has finished, unless another launch of it is alive. Each group does so."""

    def remove_all() -> None:
        from fsspec.core import url_to_fs  # torch depends on fsspec.

        storage, root = storage_at(folder)
        if not storage.is_dir(root):
            return
        owner = FolderOwner(storage, root, holders.holder_of(settings))
        try:
            owner.acquire()
        except FolderInUse:
            return
        finally:
            owner.release()
        files, path = url_to_fs(folder) if "://" in folder else (None, folder)
        ownership.remove_own(path, within=os.path.dirname(path), files=files)

    removal = start_reading(remove_all)
    timeout_s = settings.timeout_ms / 1000
    if not ends_within(removal, timeout_s) or not isinstance(removal.exception(), FileNotFoundError | None):
        logger.warning("the job has finished, so remove %s if it still exists", without_password(folder))
