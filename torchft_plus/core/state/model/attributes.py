"""What a script has changed in its modules since training began: ``requires_grad``, modes and scalar attributes.

A hook that runs once leaves such a change, and a process that starts later does not run that hook. So each process
remembers the values with which its training began, and the differences travel with the state as one text. What the script
sets up before that, such as a rank's number, stays its own.

The modules are searched when a snapshot is taken, and in a few steps to learn which attributes change all the time.
``WatchedModules`` reads and writes them. ``Flags`` decides which changes must stay in their process, and ``ForwardValues``
which belong to a virtual rank.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

import torch

from torchft_plus.core.process.typed_json import validated
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.lost_state import LostState
from torchft_plus.core.state.model.flags import BOOLEANS, Flags
from torchft_plus.core.state.model.forward_values import ForwardValues, Rows
from torchft_plus.core.state.model.movement import DEEP_CHECK_STEPS
from torchft_plus.core.state.model.watched_modules import ABSENT, WatchedModules, is_mode, is_scalar

logger = logging.getLogger(__name__)

_NAMED = 3


@dataclass(frozen=True, slots=True)
class _Changes:
    """What travels. See ``WatchedModules`` for the keys and the texts."""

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
    """The ``attachments``. The names of these fields are stored, so this one keeps that of its first use."""

    def to_text(self) -> str:
        """Return JSON, or an empty string if there is nothing to tell."""
        return "" if self == _Changes() else json.dumps(asdict(self), separators=(",", ":"))

    @staticmethod
    def from_text(text: str) -> _Changes:
        """Inverse of ``to_text``. Raises StateError."""
        if not text:
            return _Changes()
        try:
            found = validated(_Changes, json.loads(text), ["changed", "withheld", "restless", "has_modes"])
            texts = [one for was, now in found.changed.values() for one in (was or now, now)]
            texts += [one for row in (found.tied, *found.of_ranks.values()) for one in row.values()]
            if not all(is_scalar(json.loads(one)) for one in texts):
                raise ValueError("a value is not a scalar")
            if not all(map(str.isdecimal, found.of_ranks)):
                raise ValueError("of_ranks: a key is not a rank")
            return found
        except (ValueError, RecursionError) as error:
            raise StateError(f"the changed attributes of the modules are malformed: {error}") from error


class _BeforeForward(NamedTuple):
    values: Mapping[str, str | None]
    """The changed attributes."""
    sums: list[torch.Tensor]
    """See ``WatchedModules.sums``."""


class ChangedAttributes:
    """Finds and loads the changes of one rank's modules. Call it on the training thread, or while that is blocked."""

    def __init__(self) -> None:
        self.modules = WatchedModules()
        self.forwards = ForwardValues(self._read_carried, self.modules.write)
        self._flags = Flags()
        self.attachments: dict[str, Callable[[], str]] = {}
        """By name, functions that return a front end's own text, which is sent and stored with the changes."""
        self.received_attachments: dict[str, str] = {}
        """The texts that have arrived, until their owners take them."""

        # What the searches have found.
        self._initial: dict[str, str] = {}
        """The run's initial value of each attribute that is known to have changed."""
        self._numbers: set[str] = set()
        """Those of them that have been numbers."""
        self._times_changed: Counter[str] = Counter()
        self._restless: set[str] = set()
        """Those that have changed more than once within the searched steps, and so probably change in every step."""

        # The running step.
        self._steps = 0
        """The steps that this process has begun in sync."""
        self._last_search: dict[str, str | None] | None = None
        """The changed attributes at the last search. None unless the running step is searched."""
        self._at_boundary: dict[str, str | None] = {}
        """See ``keep_boundary``."""
        self._is_first_forward = False
        """Whether the next forward is the first of the run."""
        self._before_first: _BeforeForward | None = None
        """Set during that forward."""

        # What another process has sent.
        self._loaded = _Changes()
        """A checkpoint's changes, until training begins."""
        self._before_load: dict[str, str | None] = {}
        """This process's values of those attributes before the load."""
        self._received: dict[str, str] = {}
        """The values that were taken over for the coming step."""
        self._declined: dict[str, str] = {}
        """The sender's values that were not taken over, until this group has been verified."""

        # What must be reported.
        self._restored_flags: list[str] = []
        """The booleans that a checkpoint has set, until the first step."""
        self._repeated_flags: list[str] = []
        """A checkpoint's tied attributes, whose code runs again, until the first step."""
        self._resumed_weights: list[complex] = []
        """If there are any, the sums of the weights before that code."""
        self._warned_of: set[str] = set()
        self._unreported: list[LostState] = []

    # --- set-up ---

    def training_begins(self, *, after_set_up: bool) -> None:
        """Remember the initial values. A further call only adds the modules that have been watched since.

        Args:
            after_set_up: Whether the script has run only its set-up, which must not undo a checkpoint's changes.
                Otherwise it may have run the top of its loop, whose changes follow the checkpoint's.
        """
        if self.modules.knows_all_starts:
            return
        self.modules.remember_starts()
        self._flags.hooks = self.modules.hooks()
        self._resumed_weights = self._guarded_weights()
        loaded = self._loaded
        self._loaded = _Changes()
        for key, (was, now) in loaded.changed.items():
            own = self.modules.read(key)
            before = self._before_load.get(key)
            # ``before`` is None if the load could not set the attribute, for example because its module came later.
            if own == was and (after_set_up or before is None):
                self.modules.write(key, now)
            if self.modules.read(key) == now:
                self._received[key] = now
            if own in (was, now) or before == was:  # This process has begun like the one that saved.
                self._note(key, was)
        self._flags.seen |= self._received
        self._warn(
            [key for key in loaded.changed if key not in self._received],
            "this script has given them other values than the checkpoint has",
        )

    # --- steps ---

    def step_begins(self, step: int, *, in_sync: bool, begins_iteration: bool) -> None:
        """Call at the boundary after ``step`` commits. A joiner enters the loop only where ``begins_iteration``."""
        self._is_first_forward = step == 0 and not self._steps
        if in_sync:
            self._steps += 1
        # Later searches take two steps in a row, so that they also see the code between the steps.
        is_searched = self._steps <= DEEP_CHECK_STEPS or step.bit_count() == 1 or (step - 1).bit_count() == 1
        if in_sync and is_searched:
            self._count_changes()
        else:
            self._last_search = None
        if begins_iteration:
            self.keep_boundary()

    def keep_boundary(self) -> None:
        """Copy the few values that a joiner must not get from the middle of a step, whose code it runs itself.

        These are numbers, which the step may advance, and whatever each step switches back and forth.
        """
        self._at_boundary = {
            key: self.modules.read(key) for key in self._restless | self._numbers | self.forwards.carried
        }

    def forward_begins(self) -> None:
        """Call before each training forward of a step."""
        if self._is_first_forward and (self._flags.hooks or self.modules.has_class_of_script()):
            self._before_first = _BeforeForward(self._search(), self.modules.sums())
        self._is_first_forward = False
        self.forwards.forward_begins()

    def forward_ended(self) -> None:
        """Call after that forward."""
        self.forwards.forward_ended()
        if self._before_first is not None:
            self._tie_lazy_flags(self._before_first)
            self._before_first = None

    def _tie_lazy_flags(self, before: _BeforeForward) -> None:
        """Tie the flags that the first forward has set, unless it has also changed something that travels.

        Their effect must then lie elsewhere, and the first forward of another process will repeat it.
        """
        changed = {
            key: value for key, value in self._search().items() if value and value != before.values.get(key)
        }
        flags = {
            key: value for key, value in changed.items() if value in BOOLEANS and self.modules.is_plain(key)
        }
        if flags and flags == changed and all(map(torch.equal, before.sums, self.modules.sums())):
            self._flags.tied |= flags

    def step_computed(self) -> None:
        """Call before the vote, where a joiner may still ask for the state."""
        self.forward_ended()  # Under manual optimization, the step ends within the forward.
        if self._last_search is not None:
            self._count_changes()
            # Most caches are filled in the first step.
            if self._steps == 1 or self._steps > DEEP_CHECK_STEPS:
                self.modules.remember_objects()
        if self._repeated_flags and self._guarded_weights() != self._resumed_weights:
            self._warn(
                self._repeated_flags,
                "their code has to run again, and it may have changed the weights a second time",
            )
        self._repeated_flags = []
        self.modules.trained_modes = [root.training for root in self.modules.roots]

    def _guarded_weights(self) -> list[complex]:
        return [one.item() for one in self.modules.sums(with_buffers=False)] if self._repeated_flags else []

    def step_finished(self, *, in_sync: bool) -> None:
        """Call after the vote."""
        self.release()
        if in_sync:
            self._declined = {}
            self._check_effects()

    def _check_effects(self) -> None:
        """Report what the flags of a donor or a checkpoint stand for, if this process's first step has not repeated it."""
        if self._flags.awaits:
            self._search()
            keys, paths = self._flags.take_lacking()
            self._warn(
                keys, "they changed together with a hook or an object, and this process has not run that code"
            )
            if paths:
                remedy = "If the result depends on them, add them before training begins"
                self._unreported.append(LostState(f"the hooks that were added to {listed(paths)}", remedy))
        if self._restored_flags:
            named = listed(self._restored_flags)
            self._restored_flags = []
            remedy = (
                "If such a flag guards code that changes something outside the model, give it a private name, so that "
                "the code runs again. Otherwise the result is not affected"
            )
            effects = f"any effects outside the model of the code that set {named}"
            self._unreported.append(LostState(effects, remedy))
            logger.warning("the checkpoint has restored %s. %s", named, remedy)

    def _count_changes(self) -> None:
        """Count the changes since the last search, which is less than a step ago."""
        before = self._last_search
        now = self._search()
        self._last_search = now
        if before is None:
            return
        for key, value in now.items():
            earlier = before.get(key, self._initial[key])
            if None not in (earlier, value) and earlier != value:
                self._times_changed[key] += 1
        self._restless.update(key for key, times in self._times_changed.items() if times > 1)

    # --- sending ---

    def capture(self, *, of_boundary: bool = False) -> str:
        """Return the changes for ``receive``. ``of_boundary`` returns those with which the running step began."""
        if not self.modules.has_begun:
            return self._loaded.to_text()
        values = self._search()
        withheld = self._withheld(values)
        if of_boundary:
            values |= {key: value for key, value in self._at_boundary.items() if key in values}
        changed = {
            key: [self._initial[key], value] for key, value in values.items() if value and key not in withheld
        }
        return _Changes(
            changed=changed,
            withheld=sorted(self.modules.beside_other_objects(values)),
            restless=sorted(self._restless | self.forwards.carried),
            has_modes=not self.modules.evaluating(),
            tied=self._flags.tied,
            guarded=sorted(self._flags.guarded),
            of_ranks=self.forwards.rows,
            of_loaders={name: text for name, capture in self.attachments.items() if (text := capture())},
        ).to_text()

    def compared(self) -> str:
        """Return what a group that has caught up must have in common with the others. Empty if no module is watched.

        Left out are modes, because it has skipped evaluations, and what changes in every step, such as the last loss.
        """
        values = self._search()
        left_out = self._restless | self.forwards.carried | self._withheld(values)
        own = {
            key: value
            for key, value in values.items()
            if value and value != self._initial[key] and key not in left_out and key not in self._declined
        }
        theirs = {key: value for key, value in self._declined.items() if value and key not in self._restless}
        compared = sorted((key, value) for key, value in (own | theirs).items() if not is_mode(key))
        return json.dumps(compared) if self.modules.roots else ""

    def _search(self) -> dict[str, str | None]:
        """Search for new changes. Return the text of every changed attribute, or None where it cannot be told."""
        evaluating = self.modules.evaluating()
        for key, initial in self.modules.changed(evaluating).items():
            self._note(key, initial)
        values = {
            key: None if is_mode(key) and key.partition(".")[0] in evaluating else self.modules.read(key)
            for key in self._initial
        }
        plain = {key: value for key, value in values.items() if self.modules.is_plain(key)}
        self._flags.observe(plain, self._initial, self.modules.hooks(), self._has_other_objects)
        return values

    def _has_other_objects(self, key: str) -> bool:
        """Return whether an object has just changed in or below the module of ``key``, and not by every forward."""
        busy = {drifting.rpartition(".")[0] for drifting in self.forwards.drifting}
        return self.modules.has_new_objects(key.rpartition(".")[0], left_out=busy)

    def _note(self, key: str, initial: str) -> None:
        """Record that the attribute ``key`` has changed from the text ``initial``."""
        self._initial.setdefault(key, initial)
        if _is_number(self.modules.read(key)):
            self._numbers.add(key)

    def _withheld(self, keys: Collection[str]) -> set[str]:
        """Return those of ``keys`` whose changes must stay in this process."""
        return self.modules.beside_other_objects(keys) | (self._flags.tied.keys() & keys)

    # --- receiving ---

    def receive(self, text: str | None, *, from_checkpoint: bool = False) -> None:
        """Take over the result of another process's ``capture``. None, from a checkpoint without it, changes nothing.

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
        if not self.modules.has_begun:
            self.modules.find()
        self._restored_flags = [
            key
            for key, (_, now) in changes.changed.items()
            if from_checkpoint and now in BOOLEANS and self.modules.is_plain(key)
            if key not in self._restless and self.modules.read(key) != now
        ]
        self._flags.receive(changes.tied, changes.guarded, changes.changed)
        self.forwards.receive(changes.of_ranks)
        self.received_attachments = dict(changes.of_loaders)
        self._repeated_flags = list(changes.tied) if from_checkpoint else []
        if self.modules.has_begun:
            self._resumed_weights = self._guarded_weights()
            self._take_over(changes)
        else:
            self._load(changes)

    def _load(self, changes: _Changes) -> None:
        """Apply what is possible now, so that the script continues from it. ``training_begins`` does the rest."""
        for key, (_, now) in self._loaded.changed.items():
            before = self._before_load[key]
            if before and self.modules.read(key) == now:  # Undo an earlier load.
                self.modules.write(key, before)
        self._loaded = changes
        self._before_load = {key: self.modules.read(key) for key in changes.changed}
        for key, (was, now) in changes.changed.items():
            if self._before_load[key] == was:
                self.modules.write(key, now)

    def _take_over(self, changes: _Changes) -> None:
        """Give the attributes the sender's values, in a process whose training has begun."""
        own = self._search()
        withheld = self._withheld([*own, *changes.changed]) | set(changes.withheld)
        for key, value in own.items():  # The sender has changed these back, or has never changed them.
            is_known = key not in withheld and (changes.has_modes or not is_mode(key))
            if is_known and value and self._initial[key] and key not in changes.changed:
                self.modules.write(key, self._initial[key])
        self._received = {}
        self._declined = {}
        for key, (was, now) in changes.changed.items():
            began_alike = self._initial.get(key, self.modules.initial(key)) == was
            if key not in withheld and began_alike and self.modules.write(key, now):
                self._note(key, was)
                self._received[key] = now
            else:
                self._declined[key] = ABSENT if now == was else now
        self._at_boundary = {}
        self._last_search = None
        self._flags.seen |= self._received
        self._warn(
            [
                key
                for key, now in self._declined.items()
                if now and self.modules.read(key) != now and not is_mode(key)
            ],
            "they had other values here when training began",
        )

    def restore(self) -> None:
        """Return to the received values, because they include the code that the loop has run since."""
        for key, value in self._received.items():
            self.modules.write(key, value)

    def release(self) -> None:
        """Make ``restore`` do nothing, because the loop has reached the place of the received values."""
        self._received = {}

    def _warn(self, keys: Iterable[str], reason: str) -> None:
        """Report that ``keys`` are not restored. Each attribute is reported only once."""
        new = sorted(set(keys) - self._warned_of)
        self._warned_of.update(new)
        if new:
            named = listed(new)
            remedy = "If the result depends on them, register them with manager.state.register_values"
            self._unreported.append(LostState(f"the changes to {named}", remedy))
            logger.warning(
                "these attributes of the model have changed in training, but are not restored, because %s: %s. %s",
                reason,
                named,
                remedy,
            )

    def take_unrestored(self) -> list[LostState]:
        """Return the changes that could not be restored since the last call."""
        unreported = self._unreported
        self._unreported = []
        return unreported

    def _read_carried(self, key: str) -> str | None:
        """Like ``WatchedModules.read``, but a string is too long to travel with every step."""
        text = self.modules.read(key)
        return None if text and text.startswith('"') else text


def listed(keys: Iterable[str]) -> str:
    """Return the names of a few attributes or modules, for a message."""
    paths = [key.partition(".")[2] for key in sorted(keys)]
    names = [repr(path) if path else "the model" for path in paths]
    text = ", ".join(names[:_NAMED])
    if len(names) > _NAMED:
        text += f" and {len(names) - _NAMED} more"
    return text


def _is_number(text: str | None) -> bool:
    return bool(text) and type(json.loads(text)) in (int, float)
