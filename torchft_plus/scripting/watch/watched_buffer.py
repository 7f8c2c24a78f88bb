"""Tells whether a non-persistent buffer is a constant, a cache or state, from what happens to it."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel as TorchDDP

from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.memory import is_expanded
from torchft_plus.core.state.model.watched_modules import own_attributes

Kind = tuple[torch.dtype, tuple[int, ...]]
_CLOSE_STEPS = 3
"""A write through ``.data`` leaves no trace, so contents are compared until this process has computed so many steps."""
_RECENT_STEPS = 16
"""A buffer that has not been written for so many steps is a constant again."""


class WatchedBuffer:
    """One non-persistent buffer of a rank, and its value from before the step.

    It may take a new shape once, as a queue does that is sized by the first batch. The next one makes it a cache.

    Args:
        name: the number of its model, followed by its path there. It does not depend on the other buffers.
        holders: the modules on that path. The last one owns it.
        owned: that module's buffers, by name.
    """

    def __init__(
        self, name: str, holders: Sequence[nn.Module], owned: dict[str, torch.Tensor | None]
    ) -> None:
        self.name = name
        self._holders = holders
        self._key = name.rpartition(".")[2]
        self._owned = owned
        self.is_watched = False
        """False before the first step, and for a cache."""
        self.is_written = False
        """Whether this rank has written it in the running step, or since the one before."""
        self.is_restorable = True
        """False once something else may describe it, such as a flag or a length, which a rollback would miss."""
        self.changes_between_steps = False
        self.is_state = False
        """Whether a committed step has written it while it was restorable. All groups agree on this."""
        self.is_current = False
        """Whether a step has delivered it, and this group has missed none since. A download is then older."""
        self.saved: torch.Tensor | None = None
        """Its value when the step began. That of a constant is in host memory, and is copied only once."""
        self._bound: torch.Tensor | None = None
        """The tensor that had this value."""
        self._seen: torch.Tensor | None = None
        self._contents: torch.Tensor | None = None
        """What ``_seen`` had at the last look, if that is known."""
        # torch's DDP advances the version of every buffer that it broadcasts.
        self._trusts_version = not any(isinstance(holder, TorchDDP) for holder in holders)
        self._mark = (0, 0)
        self._kind: Kind | None = None
        self._numbers: list[dict[str, object]] = []
        self._was_resized = False
        self._hides_writes = False
        self._differs = False
        """Whether the groups have different values, which the next step is to make equal."""
        self._computed_steps = 0
        self._idle_steps = _RECENT_STEPS
        self._is_saved = False
        self._is_in_step = False

    def tensor(self) -> torch.Tensor | None:
        """Return the tensor that is bound now."""
        return self._owned.get(self._key)

    def committed(self) -> torch.Tensor | None:
        """Return its value after the last commit."""
        return self.tensor() if self.is_watched and not self._is_in_step else self.saved

    @property
    def kind(self) -> Kind | None:
        """The dtype and shape at the last look, or None if there is nothing to send."""
        return self._kind if self.is_watched else None

    @property
    def is_recent(self) -> bool:
        """Whether it is likely to be written again soon."""
        return self.is_written or self._idle_steps < _RECENT_STEPS

    @property
    def place(self) -> tuple[int, str]:
        """The id of its module, and its name there."""
        return id(self._holders[-1]), self._key

    @property
    def follows_ddp(self) -> bool:
        """Whether every forward sees what it would under DDP, whichever group computes it."""
        return self.is_watched and self.is_restorable and not self.changes_between_steps

    def watch(self) -> None:
        """Take the present value as the one from before the step."""
        tensor = self.tensor()
        self.is_watched = _is_plain(tensor)
        if self.is_watched:
            self._remember(tensor)
            self._save()

    def leave_alone(self) -> None:
        """Treat it as a cache from now on."""
        self.is_watched = self.is_written = False
        self._seen = self._bound = self._contents = None

    def found_different(self) -> None:
        """Have the next step send it. Its writes may leave no trace, so its contents are compared from now on."""
        self._differs = True
        self._hides_writes = True

    def step_begins(self) -> None:
        """Save the value if it has changed."""
        self.look()
        self.changes_between_steps |= self.is_written
        if self.is_watched and not self._is_saved:
            self._save()
        elif self.is_watched and self._computed_steps < _CLOSE_STEPS:
            self._numbers = self._numbers_around()
        self.is_written |= self._differs and self.is_watched
        self._is_in_step = True

    def step_ended(self, has_computed: bool) -> None:
        """Count a step that was committed or refused."""
        self._computed_steps += has_computed
        self._differs &= not has_computed
        self._idle_steps = 0 if self.is_written else self._idle_steps + 1
        self.is_written = self._is_in_step = False

    def look(self) -> None:
        """Find out whether it has been written."""
        if not self.is_watched:
            return
        tensor = self._owned.get(self._key)
        if tensor is self._seen and (tensor is None or self._mark_of(tensor) == self._mark):
            is_compared = self._hides_writes or self._computed_steps < _CLOSE_STEPS
            if tensor is None or not (is_compared and self._has_other_contents(tensor)):
                return
            self._hides_writes = True
        elif tensor is None or not _is_plain(tensor):
            self.leave_alone()
            return
        elif _kind_of(tensor) != self._kind:
            if self._was_resized:
                self.leave_alone()
                return
            self._was_resized = True
            # A table is complete when it is bound, whereas a queue then gets its first entries.
            self.is_restorable &= version_of(tensor) > 0
        self.is_restorable &= self._numbers == self._numbers_around()
        self.is_written = True
        self._is_saved = False
        self._remember(tensor)
        self._contents = tensor.detach().clone() if self._hides_writes else None

    def restore(self) -> None:
        """Undo the step's writes."""
        self.look()
        if self._is_saved or not (self.is_watched and self.is_restorable):
            return
        if self._bound is not None and self.saved is not None:
            if _kind_of(self._bound) != _kind_of(self.saved):  # It was resized in place.
                self._bound.data = self._bound.new_empty(self.saved.shape, dtype=self.saved.dtype)
            _overwrite(self._bound, self.saved)
        kind = self._kind
        self._owned[self._key] = self._bound
        self._remember(self._bound)
        self._was_resized &= kind == self._kind
        self._contents = self.saved
        self._is_saved = True

    def put(self, value: torch.Tensor, device: torch.device) -> None:
        """Give it ``value``, which is no write of this rank. ``device`` is for a buffer that holds no tensor yet."""
        tensor = self.tensor()
        if tensor is not None and _kind_of(tensor) == _kind_of(value) and _is_plain(tensor):
            _overwrite(tensor, value)
        elif self.is_restorable:
            tensor = value.to(device if tensor is None else tensor.device, copy=True)
            self._owned[self._key] = tensor
        else:
            return
        self._remember(tensor)
        self._contents = value
        self._is_saved = False

    def _has_other_contents(self, tensor: torch.Tensor) -> bool:
        if self._contents is None:
            return False
        return not torch.equal(_bytes_of(tensor).to(self._contents.device), _bytes_of(self._contents))

    def _save(self) -> None:
        self._bound = tensor = self.tensor()
        if tensor is not None:
            self.saved = tensor.detach().to(tensor.device if self.is_recent else "cpu", copy=True)
        self._numbers = self._numbers_around()
        self._contents = self.saved
        self._is_saved = True

    def _remember(self, tensor: torch.Tensor | None) -> None:
        self._seen = tensor
        self._mark = (0, 0) if tensor is None else self._mark_of(tensor)
        self._kind = None if tensor is None else _kind_of(tensor)

    def _mark_of(self, tensor: torch.Tensor) -> tuple[int, int]:
        return tensor.data_ptr(), version_of(tensor) if self._trusts_version else 0

    def _numbers_around(self) -> list[dict[str, object]]:
        return [
            {
                name: repr(value)
                for name, value in own_attributes(holder)
                if isinstance(value, int | float) and name != "training"
            }
            for holder in self._holders
        ]


def _kind_of(tensor: torch.Tensor) -> Kind:
    return tensor.dtype, tuple(tensor.shape)


def _is_plain(tensor: torch.Tensor | None) -> bool:
    if tensor is None:
        return True
    is_dense = type(tensor) is torch.Tensor and tensor.layout == torch.strided
    return is_dense and not (tensor.is_meta or tensor.is_quantized or is_expanded(tensor))


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Unlike values, the bytes of a NaN are equal to themselves."""
    flat = tensor.detach().resolve_conj().clone(memory_format=torch.contiguous_format).reshape(-1)
    return flat.view(torch.uint8)


def _overwrite(tensor: torch.Tensor, value: torch.Tensor) -> None:
    """The version stays, because a later backward may use the graph of an earlier forward."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        tensor.data.copy_(value)
