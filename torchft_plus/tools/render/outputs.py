"""Finds the folders to which a TorchTitan run writes."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from typing import Any

from torchft_plus.core.config import RunFile

UNFINISHED = "the saves of an unfinished run"
DUMP_FOLDER = "dump_folder"


def output_folders(run: RunFile, variables: Mapping[str, str], thorough: bool) -> dict[str, str | None]:
    """Return ``DUMP_FOLDER``, and those of "checkpoints", "TensorBoard files" and ``UNFINISHED`` that are enabled.

    Args:
        run: The run file.
        variables: The variables that are known to be set where the ranks run.
        thorough: Call the run's config function, if it has one.

    Returns:
        Each folder as a URL, an absolute path or a relative one, or None if it cannot be determined here.
    """
    # Imported here, because the commands for other trainers should not load the TorchTitan plugin.
    from torchft_plus.titan import versions
    from torchft_plus.titan.adapters import complete
    from torchft_plus.titan.config import read

    arguments = ["--job.config_file", str(run.path), *run.trainer_arguments]
    arguments.append(f"--launch.backend={run.launch.cluster.backend}")
    config = read(arguments, {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1", **variables}, elsewhere=True)
    if config.function:
        if not thorough or find_spec("torchtitan") is None:
            return {"checkpoints": None, DUMP_FOLDER: _as_written(config.function_values, config.native)}
        config = complete(config, versions.check_installed())
    tables = config.tables
    folders = {DUMP_FOLDER: _if_known(config.dump_folder)}
    base = str(tables.get("job", {}).get("dump_folder", "./outputs"))
    for what, table, switch, key, default in (
        ("checkpoints", "checkpoint", "enable", "folder", "checkpoint"),
        ("TensorBoard files", "metrics", "enable_tensorboard", "save_tb_folder", "tb"),
    ):
        values = tables.get(table, {})
        if values.get(switch) and not values.get("load_only"):
            folder = str(values.get(key, default))
            # With several groups, the plugin has made a relative folder absolute with this machine's directory.
            if not os.path.isabs(base) and folder.startswith(os.path.abspath(os.path.dirname(base)) + os.sep):
                folder = os.path.relpath(folder)
            else:
                folder = folder if "://" in folder or folder.startswith("$") else os.path.join(base, folder)
            folders[what] = _if_known(folder)
    if config.dump_folder and config.saves_unfinished and not tables.get("checkpoint", {}).get("enable"):
        folders[UNFINISHED] = _if_known(config.dump_folder)
    return folders


def _as_written(values: Mapping[str, Any], flags: Sequence[str]) -> str | None:
    """Return the run file's ``dump_folder``, unless another setting may move it or the checkpoints."""
    checkpointer: Any = values.get("checkpointer")
    has_own_folder = isinstance(checkpointer, dict) and "folder" in checkpointer
    if has_own_folder or any("folder" in flag for flag in flags):
        return None
    return _if_known(str(values.get("dump_folder", "")))


def _if_known(folder: str) -> str | None:
    return None if "$" in folder else folder
