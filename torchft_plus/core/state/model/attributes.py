"""What a script has changed in its modules since training began: ``requires_grad``, modes and scalar attributes.

A hook that runs once leaves such a change, and a process that starts later does not run that hook. So each process
remembers the values with which its training began, and the differences travel with the state as one text. What the script
sets up before that, such as a rank's number, stays its own.

The modules are searched when a snapshot is taken, and in a few steps to learn which attributes change all the time.
``Flags`` decides which changes must stay in their process, and ``ForwardValues`` which belong to a virtual rank.
"""

from __future__ import annotations

import functools
import itertools
import json
import logging
import numbers
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, cast

import torch
from torch import nn

from torchft_plus.core.process.code_origin import is_library_code
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.flags import BOOLEANS, Flags
from torchft_plus.core.state.model.forward_values import ForwardValues, Rows
from torchft_plus.core.state.model.hooks import hooks_of_module, hooks_of_tensor
from torchft_plus.core.state.model.marks import (
    MAX_ITEMS,
    OF_DEEPSPEED,
    is_of_script,
    keeps_only_statistics,
    marks_of,
    own_attributes,
    sums_of,
)
from torchft_plus.core.state.model.movement import CLOSE_STEPS
from torchft_plus.core.state.model.watched_buffer import WatchedBuffer

logger = logging.getLogger(__name__)

_MODE = "training"
_ABSENT = ""
"""The text of an attribute that does not exist. Any other value's text is its JSON."""
_MAX_CHARACTERS = 1024
_NAMED = 3


@dataclass(frozen=True, slots=True)
class _Changes:
    """What travels. A key is the number of a watched module, followed by the path of an attribute."""

    changed: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The texts of the initial and the current value. They are equal if the attribute has changed back."""
    withheld: list[str] = field(default_factory=list[str])
    """Changed attributes of modules that also have changes which cannot travel."""
    restless: list[str] = field(default_factory=list[str])
    """Attributes that change in every step."""
    has_modes: bool = True
    """False if a model was being evaluated, so that its modes say nothing about training."""
    tied: dict[str, str] = field(default_factory=dict[str, str])
    guarded: list[str] = field(default_factory=list[str])
    """See ``Flags`` for these two."""
    of_ranks: Rows = field(default_factory=Rows)
    of_loaders: dict[str, str] = field(default_factory=dict[str, str])

    def to_text(self) -> str:
        """Return JSON, or an empty string if there is nothing to tell."""
        return "" if self == _Changes() else json.dumps(asdict(self), separators=(",", ":"))

    @staticmethod
    def from_text(text: str) -> _Changes:
        """Inverse of ``to_text``. Raises StateError."""
        if not text:
            return _Changes()
        try:
            found = json.loads(text)
            changed = {key: [was, now] for key, (was, now) in found["changed"].items()}
            tied = dict(found.get("tied", {}))
            of_ranks = {str(int(rank)): dict(row) for rank, row in found.get("of_ranks", {}).items()}
            texts = [one for was, now in changed.values() for one in (was or now, now)]
            texts += [one for row in (tied, *of_ranks.values()) for one in row.values()]
            if not all(_is_scalar(json.loads(one)) for one in texts):
                raise ValueError("a value is not a scalar")
            withheld = [str(key) for key in found["withheld"]]
            restless = [str(key) for key in found["restless"]]
            guarded = [str(path) for path in found.get("guarded", ())]
            of_loaders = {name: str(one) for name, one in found.get("of_loaders", {}).items()}
            has_modes = bool(found["has_modes"])
            return _Changes(changed, withheld, restless, has_modes, tied, guarded, of_ranks, of_loaders)
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
            raise StateError(f"the changed attributes of the modules are malformed: {error}") from error


class _Start:
    """One module as it was when training began, or at a later search."""

    def __init__(self, module: nn.Module) -> None:
        self.scalars = dict(_scalars(module))
        objects = list(_objects(module))
        self._marks = [_mark(one) for one in objects]
        self._alive: list[weakref.ref[Any]] = []
        """A new object may get the id of one that is gone."""
        for one in objects:
            with suppress(TypeError):
                self._alive.append(weakref.ref(one))

    def has_same_objects(self, module: nn.Module) -> bool:
        """Return whether the module still holds the same caches, submodules and other objects."""
        if any(reference() is None for reference in self._alive):
            return False
        return self._marks == [_mark(one) for one in _objects(module)]


class ChangedAttributes:
    """Finds and loads the changes of one rank's modules. Call it on the training thread, or while that is blocked."""

    def __init__(self) -> None:
        self._roots: list[nn.Module] = []
        self._modules: dict[str, nn.Module] = {}
        """All submodules, by path."""
        self._parameters: dict[str, torch.Tensor] = {}
        """By the key of their ``requires_grad``."""
        self._has_begun = False
        self._roots_at_start = 0
        self._starts: dict[str, _Start] = {}
        self._recent: dict[str, _Start] = {}
        """The modules at a recent search. An object that changed before it belongs to no later flag."""
        self._required_grad: dict[str, bool] = {}
        self._initial: dict[str, str] = {}
        """The run's initial value of each attribute that is known to have changed."""
        self._numbers: set[str] = set()
        """Those of them that have been numbers."""
        self._loaded = _Changes()
        """A checkpoint's changes, until training begins."""
        self._before_load: dict[str, str | None] = {}
        self._received: dict[str, str] = {}
        """The values that were taken over for the coming step."""
        self._declined: dict[str, str] = {}
        """The sender's values that were not taken over, until this group has been verified."""
        self._at_boundary: dict[str, str | None] = {}
        self._trained_modes: dict[int, bool] = {}
        """The mode in which each watched module has computed its last step, by its number."""
        self._modes_aside: Mapping[int, bool] = {}
        self._steps = 0
        self._last_look: dict[str, str | None] | None = None
        self._times_changed: Counter[str] = Counter()
        self._restless: set[str] = set()
        self._warned_of: set[str] = set()
        self._unreported: list[str] = []
        self._flags = Flags()
        self._restored_flags: list[str] = []
        """The booleans that a checkpoint has set, until the first step."""
        self._repeated_flags: list[str] = []
        """A checkpoint's tied attributes, whose code runs again, until the first step."""
        self._resumed_weights: list[complex] = []
        """If there are any, the sums of the weights before that code."""
        self._is_first_forward = False
        """Whether the next forward is the first of the run."""
        self._before_first: tuple[dict[str, str | None], list[torch.Tensor]] | None = None
        """During that forward, the changed attributes and the sums of the weights before it."""
        self.of_loaders: dict[str, str] = {}
        """By the name of a loader, the changes to it that were received and are not yet restored."""
        self.loaders: dict[str, Callable[[], str]] = {}
        """By the name of a loader, a function that returns the changes to send."""
        self.local_buffers: set[tuple[int, str]] = set()
        """See ``marks_of``."""
        self.watched_buffers: list[WatchedBuffer] = []
        self.forwards = ForwardValues(self._read_carried, self._write, self._marks)

    def _marks(self) -> dict[str, object]:
        for buffer in self.watched_buffers:
            buffer.look()
        # A part of an accumulation lacks the writes of the batches before it.
        buffers = () if self.forwards.has_split else self.watched_buffers
        return marks_of(self._modules, self.local_buffers, {one.place for one in buffers if one.follows_ddp})

    # --- set-up ---

    def watch(self, root: nn.Module) -> None:
        """Include ``root`` and its submodules. All groups must watch their modules in the same order."""
        if any(root is known for known in self._roots):
            return
        known = set(map(id, self._parameters.values()))
        # They are listed now, because FSDP2 later swaps gathered parameters in for the shards.
        for name, parameter in root.named_parameters(str(len(self._roots))):
            if id(parameter) not in known:
                self._parameters[f"{name}.requires_grad"] = parameter
        self._roots.append(root)

    def training_begins(self, *, after_set_up: bool) -> None:
        """Remember the initial values. A further call only adds the modules that have been watched since.

        Args:
            after_set_up: Whether the script has run only its set-up, which must not undo a checkpoint's changes.
                Otherwise it may have run the top of its loop, whose changes follow the checkpoint's.
        """
        if self._has_begun and self._roots_at_start == len(self._roots):
            return
        self._find_modules()
        self._has_begun = True
        self._roots_at_start = len(self._roots)
        for path, module in self._modules.items():
            if path not in self._starts:
                self._starts[path] = self._recent[path] = _Start(module)
        for key, parameter in self._parameters.items():
            self._required_grad.setdefault(key, parameter.requires_grad)
        self._flags.hooks = self._hooks()
        self._resumed_weights = self._guarded_weights()
        loaded, self._loaded = self._loaded, _Changes()
        for key, (was, now) in loaded.changed.items():
            own, before = self._read(key), self._before_load.get(key)
            if own == was and (after_set_up or before is None):
                self._write(key, now)
            if self._read(key) == now:
                self._received[key] = now
            if own in (was, now) or before == was:
                self._note(key, was)
        self._flags.seen |= self._received
        self._warn(
            [key for key in loaded.changed if key not in self._received],
            "this script has given them other values than the checkpoint has",
        )

    def _find_modules(self) -> None:
        if not self._has_begun:
            self._modules = {}
        seen: set[nn.Module] = set()
        for number, root in enumerate(self._roots):
            for path, module in root.named_modules(seen, str(number)):
                self._modules.setdefault(path, module)

    # --- steps ---

    def step_begins(self, step: int, *, in_sync: bool, begins_iteration: bool) -> None:
        """Call at the boundary after ``step`` commits. A joiner enters the loop only where ``begins_iteration``."""
        self._is_first_forward = step == 0 and not self._steps
        self._steps += in_sync
        if in_sync and (self._steps <= CLOSE_STEPS or step.bit_count() == 1 or (step - 1).bit_count() == 1):
            self._learn()
        else:
            self._last_look = None
        if begins_iteration:
            self.keep_boundary()

    def keep_boundary(self) -> None:
        """Copy the few values that a joiner must not get from the middle of a step, whose code it runs itself.

        These are numbers, which the step may advance, and whatever each step switches back and forth.
        """
        self._at_boundary = {
            key: self._read(key) for key in self._restless | self._numbers | self.forwards.carried
        }

    def forward_begins(self) -> None:
        """Call before each training forward of a step."""
        if self._is_first_forward and (self._flags.hooks or any(map(is_of_script, self._modules.values()))):
            self._before_first = self._look(), self._sums()
        self._is_first_forward = False
        self.forwards.forward_begins()

    def forward_ended(self) -> None:
        """Call after that forward."""
        self.forwards.forward_ended()
        if self._before_first is not None:
            self._tie_lazy_flags(*self._before_first)
            self._before_first = None

    def _tie_lazy_flags(self, before: Mapping[str, str | None], sums: list[torch.Tensor]) -> None:
        """Tie the flags that the first forward has set, unless it has also changed something that travels.

        Their effect must then lie elsewhere, and the first forward of another process will repeat it.
        """
        changed = {key: value for key, value in self._look().items() if value and value != before.get(key)}
        flags = {key: value for key, value in changed.items() if value in BOOLEANS and self._is_plain(key)}
        if flags and flags == changed and all(map(torch.equal, sums, self._sums())):
            self._flags.tied |= flags

    def _sums(self) -> list[torch.Tensor]:
        """The buffers of a library's layers, such as BatchNorm's, change in every forward."""
        own = filter(is_of_script, self._modules.values())
        return sums_of(
            [*self._parameters.values(), *(one for module in own for one in module.buffers(recurse=False))]
        )

    def step_computed(self) -> None:
        """Call before the vote, where a joiner may still ask for the state."""
        self.forward_ended()  # Under manual optimization, the step ends within the forward.
        if self._last_look is not None:
            self._learn()
            if self._steps == 1 or self._steps > CLOSE_STEPS:  # Most caches are filled in the first step.
                self._recent = {path: _Start(self._modules[path]) for path in self._starts}
        if self._repeated_flags and self._guarded_weights() != self._resumed_weights:
            self._warn(
                self._repeated_flags,
                "their code has to run again, and it may have changed the weights a second time",
            )
        self._repeated_flags = []
        self._trained_modes = {number: root.training for number, root in enumerate(self._roots)}

    def _guarded_weights(self) -> list[complex]:
        return [one.item() for one in sums_of(self._parameters.values())] if self._repeated_flags else []

    def step_finished(self, *, in_sync: bool) -> None:
        """Call after the vote."""
        self.release()
        if in_sync:
            self._declined = {}
            self._check_effects()

    def _check_effects(self) -> None:
        """Report what the flags of a donor or a checkpoint stand for, if this process's first step has not repeated it."""
        if self._flags.awaits:
            self._look()
            keys, paths = self._flags.take_lacking()
            self._warn(
                keys, "they changed together with a hook or an object, and this process has not run that code"
            )
            if paths:
                self._unreported.append(f"the hooks that were added to {listed(paths)}")
        if self._restored_flags:
            named = listed(self._restored_flags)
            self._restored_flags = []
            self._unreported.append(f"any effects outside the model of the code that set {named}")
            logger.warning(
                "the checkpoint has restored %s. If such a flag guards code that changes something outside the model, "
                "give it a private name, so that the code runs again. Otherwise the result is not affected",
                named,
            )

    def _learn(self) -> None:
        """Count the changes since the last look, which is less than a step ago."""
        before, now = self._last_look, self._look()
        self._last_look = now
        if before is None:
            return
        for key, value in now.items():
            earlier = before.get(key, self._initial[key])
            if None not in (earlier, value) and earlier != value:
                self._times_changed[key] += 1
        self._restless.update(key for key, times in self._times_changed.items() if times > 1)

    def set_modes_aside(self, modes: Mapping[nn.Module, bool]) -> None:
        """Name the modes that a framework will restore after its evaluation. Pass nothing when that has ended."""
        self._modes_aside = {id(module): mode for module, mode in modes.items()}

    # --- sending ---

    def capture(self, *, of_boundary: bool = False) -> str:
        """Return the changes for ``receive``. ``of_boundary`` returns those with which the running step began."""
        if not self._has_begun:
            return self._loaded.to_text()
        values = self._look()
        withheld = self._withheld(values)
        if of_boundary:
            values |= {key: value for key, value in self._at_boundary.items() if key in values}
        changed = {
            key: [self._initial[key], value] for key, value in values.items() if value and key not in withheld
        }
        tied = self._flags.tied
        return _Changes(
            changed,
            sorted(self._beside_other_objects(values)),
            sorted(self._restless | self.forwards.carried),
            not self._evaluating(),
            tied,
            sorted(self._flags.guarded),
            self.forwards.rows,
            {name: text for name, capture in self.loaders.items() if (text := capture())},
        ).to_text()

    def compared(self) -> str:
        """Return what a group that has caught up must have in common with the others. Empty if no module is watched.

        Left out are modes, because it has skipped evaluations, and what changes in every step, such as the last loss.
        """
        values = self._look()
        left_out = self._restless | self.forwards.carried | self._withheld(values)
        own = {
            key: value
            for key, value in values.items()
            if value and value != self._initial[key] and key not in left_out and key not in self._declined
        }
        theirs = {key: value for key, value in self._declined.items() if value and key not in self._restless}
        compared = sorted((key, value) for key, value in (own | theirs).items() if not _is_mode(key))
        return json.dumps(compared) if self._roots else ""

    def _look(self) -> dict[str, str | None]:
        """Search for new changes. Return the text of every changed attribute, or None where it cannot be told."""
        for key, was in self._required_grad.items():
            if self._parameters[key].requires_grad != was:
                self._note(key, _text(was))
        evaluating = self._evaluating()
        for path, start in self._starts.items():
            module = self._modules[path]
            for name, value in _scalars(module):
                if name == _MODE:
                    if path.partition(".")[0] in evaluating:
                        continue
                    value = self._modes_aside.get(id(module), value)
                if name not in start.scalars:
                    self._note(f"{path}.{name}", _ABSENT)
                elif value is not start.scalars[name] and _text(value) != _text(start.scalars[name]):
                    self._note(f"{path}.{name}", _text(start.scalars[name]))
        values = {
            key: None if _is_mode(key) and key.partition(".")[0] in evaluating else self._read(key)
            for key in self._initial
        }
        plain = {key: value for key, value in values.items() if self._is_plain(key)}
        self._flags.observe(plain, self._initial, self._hooks(), self._has_other_objects)
        return values

    def _is_plain(self, key: str) -> bool:
        return key not in self._parameters and not _is_mode(key)

    def _hooks(self) -> Counter[str]:
        """Count the script's hooks on each module and parameter."""
        found = [(path, hook) for path, module in self._modules.items() for hook in hooks_of_module(module)]
        found += [
            (key.rpartition(".")[0], hook)
            for key, parameter in self._parameters.items()
            for hook in hooks_of_tensor(parameter)
        ]
        return Counter(path for path, hook in found if not is_library_code(hook))

    def _has_other_objects(self, key: str) -> bool:
        """Return whether an object has just changed in or below the module of ``key``, and not by every forward."""
        prefix = key.rpartition(".")[0] + "."
        busy = {drifting.rpartition(".")[0] for drifting in self.forwards.drifting}
        return not all(
            keeps_only_statistics(self._modules[path]) or start.has_same_objects(self._modules[path])
            for path, start in self._recent.items()
            if f"{path}.".startswith(prefix) and path not in busy
        )

    def _note(self, key: str, initial: str) -> None:
        self._initial.setdefault(key, initial)
        if _is_number(self._read(key)):
            self._numbers.add(key)

    def _evaluating(self) -> set[str]:
        """Return the numbers of the watched modules that have been switched to evaluation since their last step."""
        return {
            str(number)
            for number, root in enumerate(self._roots)
            if not self._modes_aside.get(id(root), root.training) and self._trained_modes.get(number, True)
        }

    def _withheld(self, keys: Collection[str]) -> set[str]:
        return self._beside_other_objects(keys) | (self._flags.tied.keys() & keys)

    def _beside_other_objects(self, keys: Iterable[str]) -> set[str]:
        """Return the attributes that may describe an object which does not travel, such as the length of a cache."""
        paths = {key: key.rpartition(".")[0] for key in keys if self._is_plain(key)}
        altered = {
            path
            for path in set(paths.values()) & self._starts.keys()
            if not self._starts[path].has_same_objects(self._modules[path])
        }
        return {key for key, path in paths.items() if path in altered}

    # --- receiving ---

    def receive(self, text: str | None, *, from_checkpoint: bool = False) -> None:
        """Take over the result of another process's ``capture``. None, from an earlier release, changes nothing.

        An attribute whose initial value differs from the sender's belongs to this group or rank, and keeps its value.
        No proof checks a job that resumes, so with ``from_checkpoint`` the flags that this sets are reported.

        Raises:
            StateError: ``text`` is malformed.
        """
        if text is None:
            return
        changes = _Changes.from_text(text)
        self._restless.update(changes.restless)
        self._warn(
            [key for key in changes.withheld if from_checkpoint or key not in changes.tied],
            "their modules have also changed a tensor or an object that is not registered, which they may describe",
        )
        if not self._has_begun:
            self._find_modules()
        self._restored_flags = [
            key
            for key, (_, now) in changes.changed.items()
            if from_checkpoint and now in BOOLEANS and self._is_plain(key)
            if key not in self._restless and self._read(key) != now
        ]
        self._flags.receive(changes.tied, changes.guarded, changes.changed)
        self.forwards.receive(changes.of_ranks)
        self.of_loaders = dict(changes.of_loaders)
        self._repeated_flags = list(changes.tied) if from_checkpoint else []
        if self._has_begun:
            self._resumed_weights = self._guarded_weights()
            self._take_over(changes)
        else:
            self._load(changes)

    def _load(self, changes: _Changes) -> None:
        """Apply what is possible now, so that the script continues from it. ``training_begins`` does the rest."""
        for key, (_, now) in self._loaded.changed.items():
            if (before := self._before_load[key]) and self._read(key) == now:
                self._write(key, before)
        self._loaded = changes
        self._before_load = {key: self._read(key) for key in changes.changed}
        for key, (was, now) in changes.changed.items():
            if self._before_load[key] == was:
                self._write(key, now)

    def _take_over(self, changes: _Changes) -> None:
        own = self._look()
        withheld = self._withheld([*own, *changes.changed]) | set(changes.withheld)
        for key, value in own.items():  # The sender has changed these back, or has never changed them.
            is_known = key not in withheld and (changes.has_modes or not _is_mode(key))
            if is_known and value and self._initial[key] and key not in changes.changed:
                self._write(key, self._initial[key])
        self._received, self._declined = {}, {}
        for key, (was, now) in changes.changed.items():
            if key not in withheld and self._initial_of(key) == was and self._write(key, now):
                self._note(key, was)
                self._received[key] = now
            else:
                self._declined[key] = _ABSENT if now == was else now
        self._at_boundary, self._last_look = {}, None
        self._flags.seen |= self._received
        self._warn(
            [
                key
                for key, now in self._declined.items()
                if now and self._read(key) != now and not _is_mode(key)
            ],
            "they had other values here when training began",
        )

    def _initial_of(self, key: str) -> str | None:
        if key in self._initial:
            return self._initial[key]
        if key in self._required_grad:
            return _text(self._required_grad[key])
        path, _, name = key.rpartition(".")
        if path not in self._starts:
            return None
        scalars = self._starts[path].scalars
        return _text(scalars[name]) if name in scalars else _ABSENT

    def restore(self) -> None:
        """Return to the received values, because they include the code that the loop has run since."""
        for key, value in self._received.items():
            self._write(key, value)

    def release(self) -> None:
        """Make ``restore`` do nothing, because the loop has reached the place of the received values."""
        self._received = {}

    def _warn(self, keys: Iterable[str], reason: str) -> None:
        new = sorted(set(keys) - self._warned_of)
        self._warned_of.update(new)
        if new:
            named = listed(new)
            self._unreported.append(f"the changes to {named}")
            logger.warning(
                "these attributes of the model have changed in training, but are not restored, because %s: %s. If the "
                "result depends on them, register them with manager.state.register_values",
                reason,
                named,
            )

    def take_unrestored(self) -> list[str]:
        """Return a description of the changes that could not be restored since the last call."""
        unreported, self._unreported = self._unreported, []
        return unreported

    # --- one attribute ---

    def _read(self, key: str) -> str | None:
        """Return the text of an attribute, or None if it cannot travel or its module is unknown."""
        if key in self._parameters:
            return _text(self._parameters[key].requires_grad)
        path, _, name = key.rpartition(".")
        module = self._modules.get(path)
        if module is None:
            return None
        if name not in vars(module):
            return _ABSENT
        value = vars(module)[name]
        if name == _MODE:
            value = self._modes_aside.get(id(module), value)
        if _travels(name, value):
            return _text(value)
        return _ABSENT if _is_scalar(value) else None  # A private attribute travels once it is a float.

    def _read_carried(self, key: str) -> str | None:
        """Like ``_read``, but a string is too long to travel with every step."""
        text = self._read(key)
        return None if text and text.startswith('"') else text

    def _write(self, key: str, text: str) -> bool:
        """Set an attribute, and return whether that was possible."""
        own, value = self._read(key), json.loads(text)
        if own == text:
            return True
        if key in self._parameters:
            self._parameters[key].requires_grad_(bool(value))
            return True
        path, _, name = key.rpartition(".")
        if own is None or not _travels(name, value):
            return False
        vars(self._modules[path])[name] = value
        return True


def listed(keys: Iterable[str]) -> str:
    """Return the names of a few attributes or modules, for a message."""
    names = [repr(name) if (name := key.partition(".")[2]) else "the model" for key in sorted(keys)]
    return ", ".join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if len(names) > _NAMED else "")


def _is_scalar(value: object) -> bool:
    if type(value) is str:
        return len(value) <= _MAX_CHARACTERS
    return value is None or type(value) in (bool, int) or isinstance(value, float)


def _travels(name: str, value: object) -> bool:
    """Libraries keep their flags and counters under private names, but a float there is a hyperparameter."""
    if name.startswith("_"):
        return isinstance(value, float)
    return _is_scalar(value) and _may_be_of_script(name)


@functools.lru_cache(4096)
def _may_be_of_script(name: str) -> bool:
    return name.isidentifier() and not name.startswith(OF_DEEPSPEED)


def _text(value: object) -> str:
    return json.dumps(value)


def _is_number(text: str | None) -> bool:
    return bool(text) and type(json.loads(text)) in (int, float)


def _is_mode(key: str) -> bool:
    return key.endswith(f".{_MODE}")


def _scalars(module: nn.Module) -> list[tuple[str, Any]]:
    return [(name, value) for name, value in own_attributes(module) if _travels(name, value)]


def _objects(module: nn.Module) -> Iterator[object]:
    """Yield what a module holds and a joiner does not receive. Under a private name, only tensors count."""
    own = vars(module)
    yield from module.children()
    for name in sorted(own["_non_persistent_buffers_set"]):
        yield from _contents(own["_buffers"].get(name))
    for name, value in own_attributes(module):
        # Frameworks replace methods, such as forward, on the instance.
        if not (name.startswith(OF_DEEPSPEED) or callable(getattr(type(module), name, None))):
            for one in _contents(value):
                if isinstance(one, torch.Tensor) or not name.startswith("_"):
                    yield one


def _contents(value: object, depth: int = 2) -> Iterator[object]:
    """Yield the objects in ``value``. Parameters and single numbers, such as a loss, are no caches."""
    if isinstance(value, torch.Tensor):
        if value.dim() and not isinstance(value, nn.Parameter):
            yield value
    elif isinstance(value, dict | list | tuple):
        items = cast("Iterable[object]", value.values() if isinstance(value, dict) else value)
        for item in itertools.islice(items, MAX_ITEMS if depth else 0):
            yield from _contents(item, depth - 1)
    elif not (value is None or isinstance(value, numbers.Number | str | torch.dtype | torch.device)):
        yield value


def _mark(held: object) -> tuple[int, int]:
    return id(held), version_of(held) if isinstance(held, torch.Tensor) else 0
