"""Keeps out a group whose program differs from its launch's, and reports which program a rank runs (docs/updates.md).

A folder that the groups share has the fingerprint of each version's first rank, and that of each group's last start.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common import exit_status, ownership, policy, strict_paths
from lighthouse.common.events import ENVIRONMENT_VARIABLE, EventLog
from lighthouse.common.reservations import Code
from lighthouse.history.programs import ALTERNATIVES, changed_parts, some
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.process import deadlines, standby, succession
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.core.process.loaded_program import fingerprint, rewritten_sources, written_parts
from torchft_plus.core.process.version import FINGERPRINTS_VARIABLE, fingerprint_file

logger = logging.getLogger(__name__)

_EVENT_BYTES = 3_000
"""An event must fit into one write to a pipe, which is how it reaches the launcher when the disk is full."""
_KEY = 'on_program_change = "refuse"'
_PACKAGE = "package "
_OUTPUT = ""
"""In a stored fingerprint, the value of a part whose file the run writes itself."""
_outputs: set[str] = set()
"""The names of those parts, once ``check`` has read them."""


def check(
    settings: Settings, accepted: Collection[Code], events: EventLog, peers_hold_state: Callable[[], bool]
) -> None:
    """End this process with status 80 if its program has changed, and other groups train on without it.

    Raises:
        SettingsError: the program has changed, and no other group holds the state.
    """
    if Code.OTHER_PROGRAM in accepted:
        return
    is_strict = settings.on_program_change == "refuse"
    folder = os.environ.get(FINGERPRINTS_VARIABLE) or os.environ.get(ENVIRONMENT_VARIABLE)
    if not folder:
        if is_strict:
            raise SettingsError(f"{_KEY} needs a folder that all groups share: set {ENVIRONMENT_VARIABLE}")
        return
    stored = StoredPrograms(Path(folder), settings.version, settings.replica_id)
    own = fingerprint()
    reading = start_reading(lambda: stored.admit(own, is_strict))
    has_answered = ends_within(reading, deadlines.FINGERPRINTS_S)
    if problem := (reading.exception() if has_answered else "it does not answer"):
        if is_strict:
            raise SettingsError(f"{_KEY} cannot keep the run's first program in {stored.path}: {problem}")
        logger.warning("this group's program cannot be compared with %s: %s", stored.path, problem)
        return
    # No revert restores a package, so the audit that follows one decides about it.
    is_audited = settings.canary and not is_strict
    if changed := [name for name in reading.result() if not (is_audited and name.startswith(_PACKAGE))]:
        _turn_away(settings, events, peers_hold_state, stored, changed)


def _turn_away(
    settings: Settings,
    events: EventLog,
    peers_hold_state: Callable[[], bool],
    stored: StoredPrograms,
    changed: Collection[str],
) -> None:
    difference = f"program differs from the run's in {some(changed)}"
    advice = "To change a running job, set launch.copy_code and use `torchft-plus update`"
    if standby.is_waiting() or succession.overlaps():  # Its group trains on.
        raise SettingsError(f"this group's {difference}: restore that")
    # ``peers_hold_state`` is also False without an answer, so the Lighthouse must be up before and after it.
    has_answered = bool(launch_id()) and _lighthouse_answers(settings)
    if peers_hold_state():
        reason = "this group stays out, and the others continue: " + policy.refusal(
            Code.OTHER_PROGRAM, f"its {difference}. {advice}"
        )
        events.emit("fatal", reason=reason, status=exit_status.NOT_REPRODUCIBLE)
        exit_status.end_now(reason, exit_status.NOT_REPRODUCIBLE)
    if launch_id():
        if not (has_answered and _lighthouse_answers(settings)):
            reason = f"this group's {difference}, and the Lighthouse does not say whether the others train on"
            events.emit("fatal", reason=reason, status=exit_status.TRY_AGAIN)
            exit_status.end_now(reason, exit_status.TRY_AGAIN)
        cause = (
            f"the {difference}, and no group with the run's own holds the state. Launch the run again, with the old"
            " files or with the new ones: it resumes from its last save"
        )
        raise launch_refusal(events.emit, Code.OTHER_PROGRAM, policy.refusal(Code.OTHER_PROGRAM, cause))
    if settings.on_program_change == "refuse":
        raise SettingsError(
            f"this group's {difference}, and {_KEY}: restore that, or delete {stored.path} to accept the change"
        )
    # Without a launcher, only this shows that a new launch has begun.
    own = fingerprint()
    ends_within(start_reading(lambda: stored.begin_launch(own)), deadlines.FINGERPRINTS_S)


def _lighthouse_answers(settings: Settings) -> bool:
    try:
        fetch_status(settings.lighthouse_address, settings.job_id, security=settings.security, wait=False)
    except (LighthouseUnreachable, LighthouseRefused):
        return False
    return True


def launch_refusal(emit: Callable[..., None], code: Code, reason: str) -> SettingsError:
    """Have the launcher end the run with status 2, instead of restarting this group. Return the error to raise."""
    emit("gave_up", reason=reason, code=code)
    return SettingsError(reason)


def report(settings: Settings, events: EventLog) -> None:
    """Log the fingerprint, from one rank on each host of the group."""
    if settings.group_rank == 0 or os.environ.get("LOCAL_RANK") == "0":
        for parts in _pieces(_without_outputs(fingerprint())):
            events.emit("program", parts=parts, version=settings.version)


def objections(
    first: Mapping[str, str], last: Mapping[str, str] | None, own: Mapping[str, str], is_launched: bool
) -> list[str]:
    """Return the parts of ``own`` for which a group stays out. Pure.

    Hosts may have different packages from the start, and groups that are started by hand may have their own settings.

    Args:
        first: the fingerprint of the run's first rank.
        last: that of this group's last start, if it has had one.
        own: this rank's.
        is_launched: whether the launcher has given all groups the same command.
    """
    changed = changed_parts(first, own)
    known = last or {}
    since_last = changed_parts(known, own)

    def is_shared(name: str) -> bool:
        return name.endswith(".py") or (is_launched and not name.startswith(_PACKAGE))

    return [name for name in changed if name in since_last or is_shared(name)]


class StoredPrograms:
    """The fingerprints of one version in ``folder``. The methods raise OSError or ValueError."""

    def __init__(self, folder: Path, version: int, group: str) -> None:
        self.path = folder / fingerprint_file(version)
        self._runs_copies = bool(version)
        self._of_group = self.path.with_suffix(f".{group}.{os.environ.get('GROUP_RANK', '0')}.json")

    def admit(self, own: Mapping[str, str], is_strict: bool) -> list[str]:
        """Return the parts for which the group stays out. If there are none, record its start."""
        if not strict_paths.exists(self.path):
            self._write_first(own)
        first: dict[str, str] = dict(json.loads(self.path.read_bytes()))
        _outputs.update(name for name, value in first.items() if value == _OUTPUT)
        marks = {name: rewrite.mark for name, rewrite in rewritten_sources().items()}
        # A source that was written during both starts may be generated.
        regenerated = {name for name in marks if marks[name] in first.get(name, "").split(ALTERNATIVES)}
        _outputs.update(regenerated)
        own = _without_outputs(own)
        if is_strict:
            return changed_parts(first, own)
        last = dict(json.loads(self._of_group.read_bytes())) if strict_paths.exists(self._of_group) else None
        if changed := objections(first, last, own, is_launched=bool(launch_id())):
            return changed
        if last != own and os.environ.get("LOCAL_RANK", "0") == "0":
            ownership.write_own(self._of_group, json.dumps(own, indent=1))
        return []

    def begin_launch(self, own: Mapping[str, str]) -> None:
        """Replace the fingerprints that an earlier launch has left."""
        ownership.write_own(self.path, self._as_first(own))
        ownership.write_own(self._of_group, json.dumps(own, indent=1))

    def _write_first(self, own: Mapping[str, str]) -> None:
        partial = self.path.with_suffix(f".{uuid.uuid4().hex}.tmp")
        self.path.parent.mkdir(parents=True, exist_ok=True)
        try:
            partial.write_text(self._as_first(own), encoding="utf-8")
            with contextlib.suppress(FileExistsError):  # Unlike a rename, this lets only the first rank win.
                os.link(partial, self.path)
        except OSError:  # Some mounts have no links.
            ownership.write_own(self.path, self._as_first(own))
        finally:
            ownership.remove_own(partial)

    def _as_first(self, own: Mapping[str, str]) -> str:
        """A source that was edited after its import has no known digest, so no later start with that file matches."""
        parts = {**own, **dict.fromkeys(written_parts(), _OUTPUT)}
        for name, rewrite in rewritten_sources().items():
            if name not in own:
                continue
            if (
                self._runs_copies
            ):  # Nobody edits those, and a file server's clock may make a new one look newer.
                parts[name] = _OUTPUT
            elif rewrite.was_imported:
                parts[name] = ALTERNATIVES.join([own[name], rewrite.mark])
            else:
                parts[name] = rewrite.mark
        return json.dumps(parts, indent=1)


def _without_outputs(parts: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in parts.items() if name not in _outputs}


def _pieces(parts: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """Divide a fingerprint into pieces that each fit into one event."""
    piece: dict[str, str] = {}
    size = 0
    for name, value in parts.items():
        if piece and size + len(json.dumps({name: value})) > _EVENT_BYTES:
            yield piece
            piece = {}
            size = 0
        piece[name] = value
        size += len(json.dumps({name: value}))
    yield piece
