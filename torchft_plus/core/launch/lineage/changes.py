"""A launch's settings as the launcher sees them, and how those of two launches differ. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from torchft_plus.core.config import RunFile
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE
from torchft_plus.core.config.overrides import parse_overrides
from torchft_plus.core.config.run_file import TABLES, apply_overrides, read_document
from torchft_plus.core.launch.updates.program import entry_point
from torchft_plus.core.process.provenance import Provenance
from torchft_plus.core.process.shown_settings import GIVEN_VARIABLE, ShownSettings

_PLACEMENT = ("folder", "adopt", "address", "hosts", "slurm_job", "monarch_hosts")
"""The keys of ``[launch]`` that a scheduler's script sets for each launch."""
_MAY_HOLD_SECRETS = re.compile(r"env|workers|host_check|srun_options|.*_command")
_SEED_OR_RATE = re.compile(r"(^|_)(seed|lr|learning_rate)$", re.IGNORECASE)
_NOT_SET = "(not set)"
_MOST_PRINTED = 20


def settings_of(run: RunFile, folder: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return ``Provenance.settings`` of a launch in the run folder ``folder``."""
    overrides = parse_overrides(run.arguments)
    own = [(table, key, text) for table, key, text in overrides if table in TABLES or key == "chaos"]
    document = apply_overrides(read_document(run.path, run.text or ""), own)
    document.pop("security", None)
    shown = ShownSettings({**environment, **run.launch.env, GIVEN_VARIABLE: "=".join(run.launch.env)}, folder)
    for name, table in document.items():
        if name not in TABLES:
            shown.add(name, table)
            continue
        for key, value in table.items():
            is_placement = name == "launch" and key in _PLACEMENT
            is_default = key == "autosave" and DEFAULT_AUTOSAVE_VARIABLE in environment
            if _MAY_HOLD_SECRETS.fullmatch(key):
                shown.add_secret(f"{name}.{key}", value)
            elif not (is_placement or is_default or key == "command"):
                shown.add(f"{name}.{key}", value)
    for table, key, text in overrides:
        if (table, key, text) not in own:
            shown.add(f"{table}.{key}" if table else key, True if text is None else text)
    if command := run.launch.command:
        kind, start = entry_point(command)
        start = 0 if kind == "unknown" else start
        shown.add("launch.command", command[start])
        shown.add_arguments(command[start + 1 :])
    for name in sorted(filter(_SEED_OR_RATE.search, environment)):
        shown.add(f"${name}", environment[name], only_numbers=True)
    return shown.values


def changes_between(old: Provenance, new: Provenance) -> list[str]:
    """Return a line for each setting that differs. A resolved value says more than that a flag is missing, so it wins."""
    lines: dict[str, str] = {}
    for then, now in ((old.resolved, new.resolved), (old.settings, new.settings)):
        for key in {**now, **then} if then and now else ():
            if then.get(key) != now.get(key):
                lines.setdefault(key, f"{key}: {then.get(key, _NOT_SET)} -> {now.get(key, _NOT_SET)}")
    return list(lines.values())


def announcement(old: Provenance, new: Provenance, record: str) -> str:
    """Return what the console says about the launch ``new``, which continues ``old`` and is stored in ``record``."""
    start = f"This launch continues a checkpoint of {old.folder or 'an earlier launch'}"
    if not old.settings:
        start += (
            ", whose run folder is gone. Only the trainer's config or the script's arguments are compared"
        )
        if not new.changes:
            return f"{start}, and they are the same."
    if not new.changes:
        return f"{start}, with the same settings."
    lines: Sequence[str] = new.changes
    if (more := len(lines) - _MOST_PRINTED) > 1:
        # A changed model has hundreds of keys, which must not hide the others.
        lines = sorted(lines, key=lambda line: line.partition(":")[0].count("."))
        lines = [*lines[:_MOST_PRINTED], f"and {more} more, which are listed in {record}"]
    return "\n  ".join([f"{start}, with other settings:" if old.settings else f"{start}:", *lines])
