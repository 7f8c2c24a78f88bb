"""The fixed parts of the two batch scripts. ``slurm.py`` sets their variables, and ``commands/batch`` has their programs."""

from importlib.resources import files


def read_part(name: str) -> str:
    """Return the file ``name``.sh without its header, which ends at the first empty line and is for maintainers."""
    _, _, code = files(__name__).joinpath(f"{name}.sh").read_text(encoding="utf-8").partition("\n\n")
    return code.removesuffix("\n")
