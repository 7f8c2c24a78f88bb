"""Finds what torchtitan's checkpoint would restore of the user's own objects, and sends it to a returning group."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, cast

import torch
from torch.distributed.checkpoint.stateful import Stateful

from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.resuming.saved_state import SavedState
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.errors import UnsupportedStateError
from torchft_plus.core.state.model.classes import packages_of
from torchft_plus.core.state.model.composite import local_of
from torchft_plus.core.state.model.saved_source import Part, SavedSource
from torchft_plus.core.state.model.side_effects import Reading
from torchft_plus.titan.stock.weights import are_stock, is_overridden
from torchft_plus.titan.training.checkpoint import OUTER
from torchft_plus.titan.training.port import TrainerPort

NAME = "the trainer's state"
_SENT_ANYWAY = ("model", "optimizer", "lr_scheduler", "ema", "dataloader", OUTER)
"""The checkpointer's entries whose stock contents reach a returning group in another way."""
_STOCK_KEYS = {"step", "ntokens_seen"}
"""The contents of the stock ``train_state``."""


class UserState:
    """The ``state_dict`` of the trainer, its engine, their components and the checkpointer's further entries.

    Args:
        port: The trainer's port.
        trainer: torchtitan's trainer.
        engine: The owner of ``train_state``.
        optim: The object that holds the optimizers and schedulers.
        entries: Returns the checkpointer's states, or those that it would have if checkpoints were enabled.
    """

    def __init__(
        self,
        port: TrainerPort,
        trainer: Any,
        engine: Any,
        optim: Any,
        entries: Callable[[], Mapping[str, Any]],
    ) -> None:
        self._port = port
        self._session = trainer.ft_session
        self._engine = engine
        self._entries = entries
        self._reading = Reading(lambda: port.model_parts)
        containers = {"the optimizers": optim.optimizers, "the EMA": getattr(optim, "ema", None)}
        if self._session.windowed:  # Otherwise the whole schedule is sent.
            containers["the schedulers"] = optim.lr_schedulers
        self._containers = [one for one in containers.values() if _has_own_state(one)]
        """The objects of which only that is sent which the user's subclass adds."""
        others = {"the trainer": trainer, "the engine": engine, "the Optim": optim}
        others["the gradient clipper"] = getattr(optim, "gradient_clipper", None)
        self._owners = {name: one for name, one in (containers | others).items() if _has_own_state(one)}

    def register(self, manager: Manager) -> None:
        """Register the state, unless all of the trainer is stock. Call after any other state is registered.

        Raises:
            ConfigError: A value cannot be sent.
        """
        # A fork of torchtitan, or a patch, may have added entries without a subclass.
        with suppress(Exception):
            if self._save(self._engine).keys() - _STOCK_KEYS:
                self._owners.setdefault("the engine", self._engine)
        objects = self._objects()
        if not objects and self._port.is_stock:
            return
        follows_replay = not self._session.windowed
        source = SavedSource(
            NAME,
            self._parts,
            manager.state.sources,
            follows_replay=follows_replay,
            copies_to_host=self._session.windowed,
        )
        source.scope.packages = frozenset[str]().union(*(packages_of(type(one)) for one in objects.values()))
        observer = _UndoneOnLeaving if follows_replay else SavedState
        try:
            observer(job_of(manager), source).register()
        except UnsupportedStateError as error:
            raise ConfigError(f"{error}.") from error

    def _objects(self) -> dict[str, Any]:
        """Return each object once, by a name for messages."""
        entries = {
            f'the checkpoint\'s entry "{name}"': entry
            for name, entry in self._entries().items()
            # While a save is taken over, ``train_state`` is a copy.
            if name not in _SENT_ANYWAY and not (name == "train_state" and isinstance(entry, dict))
        }
        seen = {id(self._port.loader)}
        if not any(owner is self._engine for owner in self._owners.values()):
            seen.add(id(self._engine))
        found: dict[str, Any] = {}
        for name, one in (self._owners | entries).items():
            if id(one) not in seen:
                seen.add(id(one))
                found[name] = one
        return found

    def _parts(self) -> dict[str, Part]:
        return {
            f"the state of {name}": Part(partial(self._save, one), partial(self._load, one))
            for name, one in self._objects().items()
        }

    def _save(self, owner: Any) -> Any:
        if not isinstance(owner, Stateful):
            return owner
        with self._only_users_entries(), self._at_last_commit():
            return self._reading(owner.state_dict)

    def _load(self, owner: Any, state: Any) -> None:
        """Load as torch's checkpoints do: into the object's own state, which its ``load_state_dict`` then gets."""
        try:
            own = self._save(owner)
        except Exception:  # noqa: BLE001 - It may need what only a step or this load creates.
            own = None
        state = _copied_into(own, state)
        if isinstance(owner, Stateful):
            with self._only_users_entries(), self._at_last_commit():
                owner.load_state_dict(state)

    @contextmanager
    def _at_last_commit(self) -> Generator[None]:
        """Show the step that a checkpoint would, and keep the running one. Before 0.4 a step is counted as it begins."""
        attempted = self._port.completed_steps
        if not self._session.windowed:
            self._port.completed_steps = self._session.manager.current_step()
        try:
            yield
        finally:
            self._port.completed_steps = attempted

    @contextmanager
    def _only_users_entries(self) -> Generator[None]:
        """Let the objects save and load nothing whose state is sent in another way. The user's code may call them."""
        stock_containers = {
            kind
            for container in self._containers
            for kind in type(container).__mro__
            if kind.__module__.startswith("torchtitan.") and "state_dict" in vars(kind)
        }
        with ExitStack() as stack:
            for owner in (self._session, self._port.loader, *stock_containers):
                if isinstance(owner, Stateful):
                    save = _except_on_this_thread(owner.state_dict)
                    load = _except_on_this_thread(owner.load_state_dict)
                    stack.enter_context(replaced(owner, state_dict=save, load_state_dict=load))
            yield


class _UndoneOnLeaving(SavedState):
    """Gives the objects the state of the last commit if the group leaves within a step, because that commit is saved."""

    def has_left(self) -> None:
        self.source.restore()


def _has_own_state(owner: object) -> bool:
    if are_stock([owner]) or not isinstance(owner, Stateful):
        return False
    return is_overridden(owner, "state_dict") or is_overridden(owner, "load_state_dict")


def _except_on_this_thread(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls ``method`` only on other threads, such as a reader's, and here returns no entries."""
    thread = threading.get_ident()

    def call(*arguments: Any, **named: Any) -> Any:
        return {} if threading.get_ident() == thread else method(*arguments, **named)

    return call


def _copied_into(own: Any, state: Any) -> Any:
    """Write ``state`` into the tensors, dicts and lists of ``own`` where it fits, and return it with those tensors."""
    if isinstance(own, torch.Tensor) and isinstance(state, torch.Tensor):
        return _tensor_copied_into(own, state)
    if isinstance(own, dict) and isinstance(state, dict):
        own_items = cast("dict[Any, Any]", own)
        items = cast("dict[Any, Any]", state)
        for key in own_items.keys() - items.keys():
            del own_items[key]
        for key, item in items.items():
            items[key] = _copied_into(own_items.get(key), item)
            if not _is_filled(own_items.get(key), item):
                own_items[key] = items[key]
        return items
    if isinstance(own, list) and isinstance(state, list):
        before = cast("list[Any]", own)
        values = cast("list[Any]", state)
        values[: len(before)] = map(_copied_into, before, values)
        before[:] = values
        return values
    return state


def _is_filled(own: object, state: object) -> bool:
    """Return whether ``_copied_into`` has made ``own`` itself equal to ``state``."""
    return any(isinstance(own, kind) and isinstance(state, kind) for kind in (dict, list))


@torch.no_grad()
def _tensor_copied_into(own: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    target = local_of(own)
    source = local_of(tensor)
    is_alike = (target is own) == (source is tensor) and (target.shape, target.dtype) == (
        source.shape,
        source.dtype,
    )
    is_writable = target.layout is torch.strided and 0 not in target.stride() and not target.is_inference()
    if not (is_alike and is_writable):
        return tensor
    if target.data_ptr() != source.data_ptr():
        target.copy_(source)
    return own
