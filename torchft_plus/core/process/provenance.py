"""The stored record of a launch: its settings, and the state that it has started from. Pure.

The launcher keeps it in the run folder. The groups that save leave a shorter copy, a *note*, beside the checkpoints.
Every checkpoint holds a quorum id, which includes the millisecond of its Lighthouse's start. So a record's ids
show which checkpoints are its own.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.ownership import OWN_FOLDER
from lighthouse.core.ids import COUNTER_BITS
from torchft_plus.core.process.typed_json import validated

FILE = "provenance.json"
NOTES = f"{OWN_FOLDER}/launches"
FORMAT = 1
MOST_BYTES = 4 << 20
_NOTE = re.compile(r"([0-9]{1,19})-([0-9a-f]+)\.json")


@dataclass(frozen=True, slots=True)
class Provenance:
    """One launch. The names of the fields are keys of the stored format."""

    id: str
    """See ``launch_id.py``."""
    began: float
    """Unix time."""
    folder: str = ""
    """The run folder. A search replaces it with the present one, or with an empty string if that is gone."""
    run_file: str = ""
    """The absolute path of the run file. Without one, the working directory and the program's name."""
    submission: str = ""
    """Equal in the launches that a scheduler makes of one submission, if they have a run id."""
    follows: str = ""
    """The launch before this one in a chain, or before a requeue."""
    settings: Mapping[str, str] = field(default_factory=dict[str, str])
    """The run file with its overrides, and the command's arguments. See ``shown_settings.py``. Empty in a note."""
    resolved: Mapping[str, str] = field(default_factory=dict[str, str])
    """What a rank has found: TorchTitan's complete config, or a script's arguments and settings files."""
    from_step: int | None = None
    """The commit that it has started from. None if it has not begun a step."""
    from_quorum: int = 0
    """The quorum id of that commit, or 0 for new weights and for a stock job's checkpoint."""
    continues: str = ""
    """The launch that has made that commit, if it is known."""
    root: str = ""
    """The first launch on the way back through ``continues``. It bridges records that have been removed."""
    changes: Sequence[str] = ()
    """How the settings differ from those of ``continues``, one line for each."""
    quorums: Sequence[int] = ()
    """Its first quorum id in each epoch of the Lighthouse."""
    places: Sequence[str] = ()
    """The folders of its checkpoints, as absolute paths or as URLs without credentials."""
    has_output: bool = False
    """Whether it has saved a checkpoint, or has finished."""
    ended: float | None = None
    """Unix time. None while it runs, and if its launcher was killed. A search may put in the time of its last event."""


def encoded(launch: Provenance) -> bytes:
    """Return the contents of a record or note."""
    return json.dumps({"format": FORMAT, **asdict(launch)}, indent=1).encode()


def decoded(data: bytes | str, name: str) -> Provenance | None:
    """Return the launch in the file ``name``, or None if that is damaged. Raises FormatError if a later release wrote it."""
    try:
        stored = json.loads(data)
        check_format(name, stored["format"], FORMAT)
        return validated(Provenance, stored)
    except FormatError:
        raise
    except (ValueError, LookupError, TypeError, RecursionError):
        return None


def with_quorum(quorums: Sequence[int], quorum_id: int) -> Sequence[int]:
    """Return ``Provenance.quorums`` for a launch that has also formed this quorum."""
    is_known = not quorum_id or first_of_launch(quorum_id, quorums) is not None
    return quorums if is_known else (*quorums, quorum_id)


def first_of_launch(quorum_id: int, firsts: Iterable[int]) -> int | None:
    """Return that entry of some launches' ``quorums`` which covers ``quorum_id``. A Lighthouse may serve them in turn."""
    epoch = quorum_id >> COUNTER_BITS
    return max((one for one in firsts if one >> COUNTER_BITS == epoch and one <= quorum_id), default=None)


def note_name(quorum_id: int, launch: str) -> str:
    """Return the name of the note for an entry of ``Provenance.quorums``."""
    return f"{quorum_id}-{launch}.json"


def notes_among(names: Iterable[str]) -> dict[int, str]:
    """Return the launch of each note in a listing of ``NOTES``, by its quorum id."""
    return {int(match[1]): match[2] for name in names if (match := _NOTE.fullmatch(name))}
