"""Tells the override of a top-level key, such as ``--dump_folder``, from a misspelt flag. Pure."""

from collections.abc import Mapping
from typing import Any

from lighthouse.common.command_line import Parser, hint
from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.tables import keys_of

OF_TORCHTITAN = (
    *(
        "dump_folder",
        "hf_assets_path",
        "checkpointer",
        "validator",
        "activation_remat",
        "create_seed_checkpoint",
    ),
    *("output_dir", "resume_step", "comm_backend", "override", "print_config"),
)
"""The top-level fields of a stock recipe that take a value, and the flags of TorchTitan's own command line."""


def check_top_level(
    key: str, document: Mapping[str, Any], tables: Mapping[str, Any], parser: Parser | None = None
) -> None:
    """Raise ConfigError unless the run in ``document`` may have the top-level ``key``.

    Only a recipe knows all its fields. So it gets any key that does not look like a mistake, and refuses unknown ones.

    Args:
        key: the name in the override.
        document: the run file with its overrides.
        tables: the dataclass of each of our tables.
        parser: that of the command, one of whose flags may have been meant.
    """
    launch: Any = document.get("launch")
    has_command = isinstance(launch, Mapping) and "command" in launch
    is_titan = not has_command or bool(document.keys() - {*tables, "chaos", "checkpointer"})
    has_recipe = "run" in document
    is_written = has_recipe and key in document and key not in tables
    if key in ("run", "chaos") or is_written or (is_titan and key in OF_TORCHTITAN):
        return
    flag = f"--{key.replace('_', '-')}"
    flags = parser.flags if parser else []
    near = hint(flag, [*flags, *(f"--{name.replace('_', '-')}" for name in OF_TORCHTITAN if is_titan)])
    homes = [section for section, table in tables.items() if key in keys_of(table)]
    if homes:
        near = f"; did you mean --{homes[0]}.{key}?"
    if near or not has_recipe or key in tables:
        advice = ": write overrides as --section.key value, and a program's own flags after its name"
        advice += f"; see {parser.prog} --help" if parser else "."
        raise ConfigError(f"{flag!r} is not understood{near or advice}")
