"""What a job declares about itself: its command, files and optimizer settings. Pure.

Only the settings are certain to matter. The rest is a guess, which decides where ``evidence.py`` cannot.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from lighthouse.common import policy
from lighthouse.common.reservations import Code
from lighthouse.history.programs import changed_parts, some
from torchft_plus.core.process.command import Command, digest
from torchft_plus.core.process.documents import OverLimit, parse_toml
from torchft_plus.core.process.named_files import BY_TEXT, LAUNCHER_TABLES, SETTINGS, training_keys
from torchft_plus.core.process.yaml_documents import parse_yaml
from torchft_plus.scripting.autosave.evidence import Answer, Finding

TO_CONTINUE = (
    f"{policy.how_to_accept(Code.AUTOSAVE_OF_OTHER_JOB)}, or set fault_tolerance.on_program_change to"
    ' "warn" (TORCHFT_PLUS_ON_PROGRAM_CHANGE=warn)'
)
_OWN_TABLES = (*LAUNCHER_TABLES, "fault_tolerance")
_BOOKKEEPING = re.compile(
    r"(?<![a-z])(o|out|output|outdir|log|logs|logdir|logging|save|eval|print|report|verbose|wandb|run|job|slurm|workers|port)(?![a-z])"
)
_COUNT = re.compile(
    r"(steps?|epochs?|every|interval|freq|frequency|limit|level|verbose|workers|port|id|name|dir)$"
)
"""Tells ``--log_every 5`` from ``--log_lr 5``."""
_PATH_WORDS = ("path", "file", "folder", "outdir", "logdir")
_SAVE_INTERVAL = re.compile(
    r"^(?>.*?(checkpoint|ckpt|snapshot)).*(every|interval|freq|period|steps|limit)", re.MULTILINE
)
"""Only the first mention of a save is tried, so that a long key takes linear time."""
_LIMIT = re.compile(
    r"(^-*((run|train|trainer|training)\.)?|\.(?=max|num|total))((max|num|n|total|train|training)[_-])*"
    r"(steps|epochs?|iters|iterations|updates)$"
    r"|(?<![a-z])(minutes|mins|hours|timeout|deadline|(wall|run|max)[_-]?time|time[_-]?limit)(?![a-z])"
)
"""How long a job trains. A job that gets more steps or less time is still the same, but a schedule may follow either."""
_OF_TASK = re.compile(r"SEED|ARRAY_?(TASK_ID|INDEX|ID)|(^|SGE_)TASK_ID|(COMPLETION_|JOB|TASK_)INDEX|TRIAL")
"""The variables that tell the tasks of a sweep apart."""
_NOT_OF_TASK = re.compile(r"RESTART|RETRY|ATTEMPT|JOB_?ID|^(TORCHFT_|PL_|PYTHONHASHSEED)")
"""These change with each launch, or a script sets them to the seed that it has drawn."""
_TORCH_SEED = "torch's seed"
_STAMP = re.compile(
    r"(?<!\d)(20\d\d[-_/.]?(0[1-9]|1[0-2])[-_/.]?(0[1-9]|[12]\d|3[01])([-_/.:T ]?\d++)*|(1[7-9]|2\d)(?!\d*0000)\d{8}(?!\d))"
)
"""A date with its time, or a Unix time. Unless its digits were possessive, a failing match would take exponential time."""
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?")
_INTEGER = re.compile(r"[0-9]{1,20}")
_IS_NUMBER = "number "
_LARGE_TEXT = "the whole text"
"""The only key of a settings file that is over the limits."""


@dataclass(frozen=True, slots=True)
class Identity:
    """Arguments and files are digests, so no secret reaches the disk."""

    command: list[str]
    program: dict[str, str]
    """See ``loaded_program.fingerprint``."""
    settings: dict[str, str]
    """The values with which the optimizers and schedulers were built. An autosave would overwrite them."""
    options: dict[str, str] | None = None
    """A digest for each option. Without them, only the whole ``command`` is compared."""
    files: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    """For each TOML or YAML file, such as "config.yaml of --model", a digest for each key."""
    paths: list[str] = field(default_factory=list[str])
    """The options and keys whose values are paths."""
    seed_sources: dict[str, str] = field(default_factory=dict[str, str])
    """Digests of the variables of a sweep, and of the command's other files."""
    seed_offsets: dict[str, str] = field(default_factory=dict[str, str], compare=False)
    """By variable, a digest of its distance from the seed. That stays the same if the script derives its seed from it."""
    slurm_job: list[str] = field(default_factory=list[str], compare=False)
    """The job's ID, and how often it has been requeued."""
    restart_offsets: dict[str, str] = field(default_factory=dict[str, str], compare=False)
    """For each seed, a digest of its distance from the number of requeues. That stays the same if it counts them."""
    numbers_in_sources: dict[str, str] = field(default_factory=dict[str, str], compare=False)
    """See ``loaded_program.numbers_in_sources``."""
    group: str = field(default="", compare=False)
    """The groups of one launch may have arguments of their own."""


class Changes(NamedTuple):
    """The names of what differs between two identities."""

    numbers: Sequence[str] = ()
    """Numeric options and settings in files. One batch does not show a limit for clipping, for example."""
    values: Sequence[str] = ()
    """Options with another text, and such settings in files if they may concern only the output."""
    paths: Sequence[str] = ()
    """Options and settings with another path."""
    flags: Sequence[str] = ()
    """Other options that were added or removed."""
    limits: Sequence[str] = ()
    """The job's length or time limit, and a seed that counts the requeues. These never show another job."""
    code: Sequence[str] = ()
    """Source files and packages."""
    seed_sources: Sequence[str] = ()
    """Whatever may have given the script another seed. If there is nothing, the script has drawn it."""
    uncompared: Sequence[str] = ()
    """The keys of TOML files that are now over the limits. The record has no digest of their text."""
    numbers_in_sources: Sequence[str] = ()
    """The source files whose numeric literals differ."""
    is_requeued: bool = False
    """Whether the two are starts of one SLURM job."""

    @property
    def names(self) -> list[str]:
        """The changes that may affect the model."""
        return [*self.numbers, *self.values, *self.paths, *self.flags, *self.limits, *self.code]

    def settle(self, finding: Finding, has_same_data: bool = False) -> Finding:
        """Return ``finding``, or a difference if it leaves one of these changes unanswered."""
        unanswered = list(self.numbers)
        if finding.answer >= Answer.UNCLEAR:
            unanswered += self.values
        if finding.answer >= Answer.UNCLEAR and not has_same_data:
            unanswered += self.paths
        if finding.answer is Answer.UNTESTED:
            unanswered += self.flags
        if finding.answer is Answer.DIFFERENT or not unanswered:
            return finding
        return Finding(Answer.DIFFERENT, f"it differs in {some(unanswered)}")

    def doubt(self, finding: Finding) -> str:
        """Return why a settled ``finding`` about the next batch does not prove that the job is the same, if it does not.

        An unchanged job needs no batch as proof. Neither do other packages or limits, which make no other job.
        """
        if self.uncompared:
            return f"{some(self.uncompared)} are too many or too deep to compare"
        if self.numbers_in_sources:
            return (
                f"it differs in the numbers of {some(self.numbers_in_sources)}, which one batch may not show"
            )
        unanswered = [*self.flags, *(name for name in self.code if name.endswith(".py"))]
        if unanswered and finding.answer is not Answer.SAME:
            return f"it differs in {some(unanswered)}, and {finding.text}"
        return ""


def task_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that tell the tasks of a sweep apart."""
    return {
        name: text
        for name, text in environment.items()
        if _OF_TASK.search(name) and not _NOT_OF_TASK.search(name)
    }


def identity_of(
    command: Command,
    cwd: str,
    environment: Mapping[str, str],
    contents: Mapping[str, bytes],
    seed: int = 0,
) -> Identity:
    """Return the identity, without program and settings, of a rank that was started with ``command`` in the folder ``cwd``.

    ``contents`` are those of ``named_files``, and ``seed`` is torch's.
    """
    of_job = command.without_launch_options()
    options = {
        name: text
        for name, text in of_job.options().items()
        if not _is_bookkeeping(name, is_number=bool(_NUMBER.fullmatch(text)))
    }
    files = _settings_files(command, contents)
    in_files = {f"{key} in {name}": text for name, keys in files.items() for key, text in keys.items()}
    variables = {name: text for name, text in environment.items() if not _NOT_OF_TASK.search(name)}
    seed_sources = {name: digest(text) for name, text in task_variables(environment).items()}
    for name, path in options.items():
        if path in contents and not path.endswith(SETTINGS):
            seed_sources[f"the file of {name}"] = digest(contents[path])
    slurm_id = environment.get("SLURM_JOB_ID")
    restarts = environment.get("SLURM_RESTART_COUNT", "0")
    given = options | in_files | variables | {_TORCH_SEED: str(seed)}
    return Identity(
        command=list(map(digest, of_job.texts)),
        program={},
        settings={},
        options=_values(options, cwd),
        files={name: _values(keys, cwd) for name, keys in files.items()},
        paths=[name for name, text in (options | in_files).items() if "/" in text],
        seed_sources=seed_sources,
        seed_offsets={
            name: digest(str(seed - int(text)))
            for name, text in variables.items()
            if re.fullmatch("[0-9]{1,4}", text)
        },
        slurm_job=[slurm_id, restarts] if slurm_id else [],
        restart_offsets={
            name: digest(str(int(text) - int(restarts)))
            for name, text in given.items()
            if "seed" in name.lower() and _INTEGER.fullmatch(text) and _INTEGER.fullmatch(restarts)
        },
    )


def _settings_files(command: Command, contents: Mapping[str, bytes]) -> dict[str, dict[str, str]]:
    """Return the settings in each TOML or YAML file. See ``Identity.files``."""
    files: dict[str, dict[str, str]] = {}
    for word in command.arguments:
        if word.path.endswith(SETTINGS) and word.path in contents:
            name = f"{os.path.basename(word.path)} of {word.option}"
            while name in files:  # As in "--config model/a.yaml --config data/a.yaml".
                name += " again"
            files[name] = _keys(word.path, contents[word.path])
    return files


def _keys(path: str, data: bytes) -> dict[str, str]:
    parse = parse_toml if path.endswith(".toml") else parse_yaml
    try:
        return {key: str(value) for key, value in training_keys(data, parse, _OWN_TABLES)}
    except OverLimit:
        return {_LARGE_TEXT: digest(data)}
    except ValueError:  # The script may have a parser that knows more, such as its own tags.
        return {"the text": digest(data)}


def _values(texts: Mapping[str, str], cwd: str) -> dict[str, str]:
    """Return a digest of each text, without dates and ``cwd``."""
    return {name: _value(text, cwd) for name, text in texts.items()}


def _value(text: str, cwd: str) -> str:
    if text.endswith(SETTINGS):
        return _IS_NUMBER + digest(_STAMP.sub("", os.path.basename(text)))
    if _NUMBER.fullmatch(text) and not _STAMP.fullmatch(text):
        return _IS_NUMBER + digest(repr(float(text)))
    return digest(_STAMP.sub("", text.removeprefix(cwd)))


def _is_bookkeeping(name: str, is_number: bool) -> bool:
    """Return whether an option concerns only output, logging or the scheduler."""
    name = name.lower()
    if is_number and _SAVE_INTERVAL.search(name):
        return True
    return bool(_BOOKKEEPING.search(name) and (_COUNT.search(name) or not is_number))


def _without_table(key: str) -> str:
    """A table such as ``run`` says nothing about its keys, but ``interval`` means nothing without its table."""
    last = key.rpartition(".")[2]
    return key if _COUNT.fullmatch(last) else last


def _is_count_or_place(key: str) -> bool:
    """Tell ``log_level`` and ``output_file`` from ``log_transform`` and ``output_sigmoid``."""
    last_word = re.split("[^a-z]", key.lower())[-1]
    return last_word in _PATH_WORDS or bool(_COUNT.fullmatch(last_word))


def _unchanged(old: Mapping[str, str], new: Mapping[str, str]) -> set[str]:
    return {name for name, value in new.items() if old.get(name) == value}


def _differing(old: Mapping[str, str], new: Mapping[str, str]) -> dict[str, str]:
    """Return the entries that were changed, added or removed."""
    return {name: value for name, value in sorted({**old, **new}.items()) if old.get(name) != new.get(name)}


def _has_outgrown_keys(old: Mapping[str, str], new: Mapping[str, str]) -> bool:
    """Return whether a file is over the limits now, but was recorded without them, or before it grew."""
    return _LARGE_TEXT in new and _LARGE_TEXT not in old


def _has_outgrown_part(old: str, new: str) -> bool:
    """Like ``_has_outgrown_keys``, for a part of the fingerprint."""
    return new.startswith(BY_TEXT) and not old.startswith(BY_TEXT)


def changes_between(old: Identity, new: Identity) -> Changes:
    """Compare all but the ``settings``."""
    parts = changed_parts(old.program, new.program)
    code = [name for name in parts if name.endswith(".py") or name.startswith("package ")]
    # A record may have the keys of a file that is now over the limits, which shows no edit. For YAML, the fingerprint does.
    files = [
        name
        for name in sorted(old.files.keys() & new.files.keys())
        if not _has_outgrown_keys(old.files[name], new.files[name])
    ]
    uncompared = [name for name in parts if _has_outgrown_part(old.program[name], new.program[name])]
    # The fingerprint takes any edit of a file for a change, so it counts only where the keys are not known.
    parsed = tuple(file.rpartition(" of ")[0] for file in files)
    explained = {*code, *uncompared}
    numbers = [name for name in parts if name not in explained and not name.endswith(parsed)]
    if old.options is None or new.options is None:
        command = [] if old.command == new.command else ["the command"]
        return Changes(numbers, flags=command, code=code, uncompared=uncompared)
    # An equal ID alone proves nothing, as the tasks of a sweep may run in turn in one allocation.
    is_requeued = old.slurm_job[:1] == new.slurm_job[:1] and old.slurm_job != new.slurm_job
    # A requeue starts such a sweep again at its first task, so it excuses only the seeds that count the requeues.
    excused = _unchanged(old.restart_offsets, new.restart_offsets) if is_requeued else set[str]()
    known_paths = {*old.paths, *new.paths}
    values: list[str] = []
    paths: list[str] = []
    flags: list[str] = []
    limits: list[str] = []
    for name, value in _differing(old.options, new.options).items():
        if _is_bookkeeping(name, value.startswith(_IS_NUMBER)):  # A stored record may have some.
            continue
        if _LIMIT.search(name.lower()) or name in excused:
            limits.append(name)
        elif value.startswith(_IS_NUMBER):
            numbers.append(name)
        elif name not in old.options or name not in new.options:
            flags.append(name)
        else:
            (paths if name in known_paths else values).append(name)
    for file in files:
        for key, value in _differing(old.files[file], new.files[file]).items():
            name = f"{key} in {file}"
            is_number = value.startswith(_IS_NUMBER)
            is_path = name in known_paths and not is_number
            if _LIMIT.search(key.lower()) or name in excused:
                limits.append(name)
            elif not _is_bookkeeping(_without_table(key), is_number):
                (paths if is_path else numbers).append(name)
            elif not (is_number or is_path or _is_count_or_place(key)):
                values.append(name)
    seed_sources = {
        *_differing(old.seed_sources, new.seed_sources),
        *_unchanged(old.seed_offsets, new.seed_offsets),
    }
    if (
        not is_requeued
    ):  # A requeue runs the same batch script, so there these changes do not show another task.
        seed_sources |= {*values, *paths, *(name for name in code if name.endswith(".py"))}
    elif _TORCH_SEED in excused:  # Any other variable, such as the number of a GPU, may have moved as much.
        seed_sources.clear()
    return Changes(
        numbers,
        values,
        paths,
        flags,
        limits,
        code,
        sorted(seed_sources - excused),
        uncompared,
        numbers_in_sources=changed_parts(old.numbers_in_sources, new.numbers_in_sources),
        is_requeued=is_requeued,
    )
