"""What ``torchft-plus verify`` asks of the ranks of one run, and the files through which they report back."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lighthouse.common import ownership, strict_paths
from torchft_plus.core.process.typed_json import validated

VARIABLE = "TORCHFT_PLUS_VERIFY"
"""Names the folder of the ``Marks``. Only ``verify`` sets it."""
ALL = "all groups"
"""The victim of a kill that leaves no process. No group can have this name."""
AUTOSAVE = "autosave"
"""The name of an autosave in events, and the folder among the ``Marks`` that replaces the user's."""
STOCK_VARIABLE = "TORCHFT_PLUS_STOCK_JOB"
"""Set in the ranks of the stock job, to the number of ranks that a group would have."""
REHEARSAL_VARIABLE = "TORCHFT_PLUS_REHEARSAL"
"""Set in the ranks of a rehearsal, to one of the next two."""
FIRST_INCARNATION = "first"
LATER_INCARNATION = "later"


def stock_group_size() -> int:
    """Return the value of ``STOCK_VARIABLE``, or 0 outside the stock job."""
    return int(os.environ.get(STOCK_VARIABLE) or 0)


def remote_refusal(what: str) -> str:
    """Return why ``verify`` does not run a job that writes ``what`` over the network."""
    return f"verify cannot protect {what}, which its runs would overwrite: write to a local folder while you verify"


def is_verifying() -> bool:
    """Return whether this process runs under ``verify``."""
    return bool(os.environ.get(VARIABLE))


def own_autosave() -> str:
    """Return the autosave folder of this run of ``verify``, or an empty string outside one."""
    return os.path.join(os.environ[VARIABLE], AUTOSAVE) if is_verifying() else ""


@dataclass(frozen=True, slots=True)
class Kill:
    """One planned kill."""

    step: int
    """The earliest committed step after which it happens. For a kill in a save, exactly the step of that save."""
    group: str = ""
    """The victim, or ``ALL``. If empty, it is whichever group writes the save of ``step``."""
    last: bool = False
    """The save is a final one, so the victim need not return."""


@dataclass(frozen=True, slots=True)
class Orders:
    """The instructions for one run."""

    groups: int
    kills: tuple[Kill, ...] = ()
    contributors: int = 2
    """A kill waits for a step with this many contributors, so that another group holds the state."""
    last_step: int = 0
    """The committed step at which training is cut off. 0: none, unless ``cut_after_s`` chooses one."""
    cut_after_s: float = 0.0
    """Cut training off after this time, but not before ``least_steps`` steps."""
    least_steps: int = 0
    perturb_from: int = 0
    """From this step on, gradients change by about a rounding error. 0: never."""


class Marks:
    """JSON values by name, which all processes of a run share. The first value that is put under a name stays."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def put(self, name: str, value: object = True) -> None:
        """Store ``value`` atomically, unless ``name`` has one."""
        if not self.has(name):
            ownership.write_own(self.folder / name, json.dumps(value))

    def has(self, name: str) -> bool:
        """Return whether ``name`` has a value."""
        return strict_paths.exists(self.folder / name)

    def names(self, prefix: str) -> list[str]:
        """Return the names with a value that begin with ``prefix``."""
        return [name for name in os.listdir(self.folder) if name.startswith(prefix)]

    def get(self, name: str) -> Any:
        """Return the value of ``name``, or None."""
        return json.loads((self.folder / name).read_text()) if self.has(name) else None

    def put_orders(self, orders: Orders) -> None:
        """Store the run's orders."""
        self.put("orders", asdict(orders))

    def orders(self) -> Orders:
        """Return the run's orders."""
        return validated(Orders, self.get("orders"))
