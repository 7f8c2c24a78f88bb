"""Describes how this group was started, so that the Lighthouse can tell runs apart (rule L14).

Only names and digests leave the process, because a command may contain secrets.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Collection, Sequence
from itertools import islice

from lighthouse.common.events import ENVIRONMENT_VARIABLE as EVENTS_VARIABLE
from lighthouse.common.messages import Identity
from lighthouse.common.reservations import Code
from lighthouse.common.wire import MAX_NAME_CHARS, MAX_TRAITS
from lighthouse.core import run_traits
from torchft_plus.core.config.options import Options
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import loaded_program
from torchft_plus.core.process.command import Command, Word
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.core.process.named_files import settings_in_files


def _ending_in(words: str) -> re.Pattern[str]:
    return re.compile(rf"(^|[-_.])({words})$", re.IGNORECASE)


_SEED = _ending_in("seed")
_RATE = _ending_in("lr|learning.rate")
_PLACE = _ending_in("(replica|group).?(id|index|rank)|(local|node).rank|fault.tolerance.lighthouse")
_OWN_TO_GROUP = re.compile(r"-*(replica|group|security\..*)")
_RESUMES = _ending_in("resume([-_.].*)?|load.step|^--ckpt_path")


def describe(
    settings: Settings, output_folder: str, checkpoint_folders: Sequence[str], accepted: Collection[Code]
) -> Identity:
    """Return this group's identity.

    Args:
        settings: this rank's.
        output_folder: where the trainer writes, or an empty string if that is unknown.
        checkpoint_folders: those that the script has named so far.
        accepted: the differences that the user accepts. With ``other_program``, files may be edited during the run.
    """
    is_named = settings.job_id != Options().job_id
    traits = {run_traits.START: _start()}
    if settings.has_watchdog:
        traits[run_traits.LAUNCHER] = _digest(launch_id())
    if not is_named:
        if output_folder:
            traits["output folder"] = _digest(os.path.normpath(output_folder))
        if checkpoint_folders:
            traits["checkpoint folder"] = _digest(list(map(_without_version, checkpoint_folders)))
        traits["autosave folder"] = _digest(settings.autosave)
        traits |= _traits_of_command()
        if Code.OTHER_PROGRAM not in accepted:
            traits |= _traits_of_files(is_launched=settings.has_watchdog)
    sendable = {
        ascii(name)[1:-1][:MAX_NAME_CHARS]: value for name, value in islice(traits.items(), MAX_TRAITS)
    }
    launch, attempt = _torchrun()
    return Identity(sendable, launch, attempt, is_named, command="" if settings.has_watchdog else _command())


def is_among(late: Sequence[str], replica_id: str) -> bool:
    """Return whether this process restarts one of the groups that the Lighthouse lists as ``late``."""
    if not late:
        return False
    launch, attempt = _torchrun()
    if attempt > 0 and launch in late:
        return True
    return run_traits.restart_key(replica_id, {run_traits.START: _start()}) in late


def _is_shared(name: str) -> bool:
    """Return False for a flag or key that tells a group its place, or that a restart adds to find its checkpoint."""
    return not (_PLACE.search(name) or _OWN_TO_GROUP.fullmatch(name) or _RESUMES.search(name))


def _without_version(folder: str) -> str:
    """A restarted group counts the version of a Lightning logger up, and still writes to the run's folder."""
    return re.sub(r"/version_\d+(?=/|$)", "", os.path.normpath(folder))


def _arguments() -> dict[str, str]:
    def counts(word: Word) -> bool:
        # In "--resume epoch=3.ckpt", the second word looks like an option of its own.
        return _is_shared(word.option) and (word.text.startswith("-") or _is_shared(word.follows))

    texts = [word.text for word in Command(sys.argv).arguments if counts(word)]
    return dict(sorted(Command(["", *texts]).options().items()))


def _variables() -> dict[str, str]:
    # Lightning sets this variable itself, possibly at random.
    names = sorted(os.environ.keys() - {"PL_GLOBAL_SEED"})
    return {name: os.environ[name] for name in names if _SEED.search(name) or _RATE.search(name)}


def _settings() -> dict[str, str]:
    """Return a digest for each key of the command's TOML files, and for each of its YAML files."""
    found = settings_in_files(Command(sys.argv))
    return {name: value for name, value in found if _is_shared(name.partition(" in ")[0])}


def _places() -> dict[str, str]:
    script = os.path.normpath(os.path.join(_working_folder(), sys.argv[0])) if sys.argv else ""
    return {
        "program": re.split("(?:site|dist)-packages/", script)[-1],  # Hosts may have their own environments.
        "working folder": _working_folder(),
        # Each agent of a launcher has a folder of its own in the run folder.
        EVENTS_VARIABLE: re.sub(r"/hosts/[^/]+/events$", "", os.environ.get(EVENTS_VARIABLE, "")),
    }


def _traits_of_command() -> dict[str, str]:
    arguments = _arguments()
    # Only flags are named. Any other word may be a secret, even if it looks like "name=value".
    flags = {name: value for name, value in arguments.items() if name.startswith(run_traits.FLAG)}
    values = _places() | {"arguments": arguments, "variables for the seed or learning rate": _variables()}
    return {name: _digest(value) for name, value in (values | flags).items()}


def _traits_of_files(is_launched: bool) -> dict[str, str]:
    """Return a trait for each setting and each imported source, except those that this start may have generated."""
    loaded_program.fingerprint()
    generated = loaded_program.written_parts() | loaded_program.rewritten_sources().keys()
    settings = {name: value for name, value in _settings().items() if name not in generated}
    if is_launched:  # A launcher may have thousands of groups, which are not compared with each other.
        return {"settings files": _digest(settings)}
    sources = loaded_program.code_of_sources()
    return settings | {name: value for name, value in sources.items() if name not in generated}


def _start() -> str:
    return _digest((_places(), _arguments(), _variables(), _settings()))


def _command() -> str:
    """Return ``Identity.command``. A rate counts, since it tells the tasks of a sweep apart. A restart may draw a new seed."""
    given = _arguments() | _variables()
    return _digest((_places(), {name: value for name, value in given.items() if not _SEED.search(name)}))


def _working_folder() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _torchrun() -> tuple[str, int]:
    """Return ``launch`` and ``attempt``. Each torchrun creates a log folder with a random name; its run id may be fixed."""
    found = re.fullmatch(
        r"(.+)/attempt_(\d{1,9})/\d+/error\.json", os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    )
    return (_digest(found[1]), int(found[2])) if found else ("", 0)


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]
