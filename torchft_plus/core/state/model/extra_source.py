"""The part of a module's ``state_dict()`` that is neither a parameter nor a buffer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from torchft_plus.core.state.errors import StateError, UnsupportedStateError
from torchft_plus.core.state.model.classes import packages_of
from torchft_plus.core.state.model.digest import plain
from torchft_plus.core.state.model.module_hooks import ExtraState
from torchft_plus.core.state.model.movement import EXTRA_STATE_CHANGES
from torchft_plus.core.state.model.sources import Captured, StateDictSource
from torchft_plus.core.state.model.values import DecodeTensor, Json, decode


class ExtraStateSource(StateDictSource):
    """A module's extra state, and the entries that ``state_dict`` overrides and hooks add.

    Any code may change these at any time, and a joiner may request a snapshot after the forward. They are therefore
    copied when a step begins, and ``capture`` returns that copy until the optimizer steps.

    Args:
        name: Prefix of the tensor names.
        holders: The modules' extra state, by key prefix.
        wanted: Returns whether the entry with the given key belongs to this source.
        shared: Whether the state must be identical on all replicas.
    """

    is_read_by_fetch = False
    change = EXTRA_STATE_CHANGES

    def __init__(
        self, name: str, holders: Mapping[str, ExtraState], wanted: Callable[[str], bool], *, shared: bool
    ) -> None:
        super().__init__(
            name, self._entries, lambda _: None, changes_in_forward=True, shared=shared, local=tuple
        )
        self.callables = ()
        self.scope.packages = frozenset[str]().union(
            *(packages_of(type(holder.module)) for holder in holders.values())
        )
        self._holders = holders
        self._wanted = wanted
        self._active: set[str] = set()
        """Holders that have returned an entry. The others only rename keys, and are not queried in every step."""
        # The last copy of the entries. None before the first, and after a donor's entries were loaded.
        self._kept: Captured | None = None
        self._signatures: list[object] | None = None
        """Those of the active holders when ``_kept`` was made, if all have one."""
        # Whether ``capture`` returns ``_kept``, as it does from ``step_begins`` until the optimizer steps.
        self._frozen = False
        # Whether ``has_changed`` has updated ``_kept`` at this boundary, so that ``step_begins`` need not.
        self._fresh = False
        # Whether shared entries have ever changed between two boundaries. It is never cleared.
        self._changes = False
        self.look_for_entries()

    def look_for_entries(self) -> None:
        """Query the holders that have had no entry so far. All replicas must call this after the same steps."""
        self._signatures = None  # They miss a write through .data, which the next comparison then finds.
        self._active.update(
            prefix for prefix in self._holders if prefix not in self._active and self._entries_of(prefix)
        )

    def _entries_of(self, prefix: str) -> dict[str, Any]:
        return {
            key: value for key, value in self._holders[prefix].get().items() if self._wanted(prefix + key)
        }

    def _entries(self) -> dict[str, dict[str, Any]]:
        return {prefix: self._entries_of(prefix) for prefix in self._holders if prefix in self._active}

    def capture(self) -> Captured:
        return self._kept if self._frozen and self._kept is not None else super().capture()

    def step_begins(self) -> None:
        """Keep a copy, unless ``has_changed`` has just made it."""
        if not self._fresh:
            self._keep()
        self._frozen = True
        self._fresh = False

    def step_ends(self) -> None:
        """Make ``capture`` read from the modules again instead of from the copy."""
        self._frozen = False

    def has_changed(self) -> bool:
        """Return whether shared entries have ever changed between two step boundaries. Call at a boundary.

        Raises:
            StateError: An entry changes, and its module has no code to load it.
        """
        before = self._kept
        now = self._keep()
        self._frozen = False
        self._fresh = True
        if self.shared and before is not None and before is not now and not self._changes:
            changed = [prefix for prefix in self._active if not self._same(prefix, before, now)]
            for prefix in changed:
                if not self._holders[prefix].can_load():
                    raise UnsupportedStateError(
                        f"the state_dict() of {type(self._holders[prefix].module).__name__} has an entry that changes, "
                        "and the module has no code to load it: define set_extra_state or a load_state_dict hook, or name "
                        "the key in local_buffers"
                    )
            self._changes = bool(changed)
        return self._changes

    def _keep(self) -> Captured:
        """Copy the entries, unless the signatures show that the last copy still holds."""
        signatures = [
            holder.signature() for prefix, holder in self._holders.items() if prefix in self._active
        ]
        if self._kept is not None and signatures == self._signatures:
            return self._kept
        self._signatures = None if any(signature is None for signature in signatures) else signatures
        kept = super().capture()
        self._kept = kept
        for name in kept.entries:
            kept.copy_tensor(name)
        return kept

    def _same(self, prefix: str, before: Captured, now: Captured) -> bool:
        assert isinstance(before.tree, dict) and isinstance(now.tree, dict)
        if before.tree.get(prefix) != now.tree.get(prefix):
            return False
        return all(
            torch.equal(plain(entry.local), plain(before.entries[name].local))
            for name, entry in now.entries.items()
            if name.startswith(f"{self.name}/{prefix}/")
        )

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        for prefix, entries in decode(tree, self.name, tensor, self.scope).items():
            if prefix not in self._holders:
                raise StateError(
                    f"the donor has extra state for {prefix[:80]!r} of {self.name!r}, which has none here"
                )
            holder = self._holders[prefix]
            others = {key: value for key, value in holder.get().items() if not self._wanted(prefix + key)}
            holder.load(others | entries)
            self._active.add(prefix)
        self._kept = None
        self._frozen = False
        self._fresh = False

    def obstacle_to_catch_up(self) -> str | None:
        """Return None: ``Movement`` reports the obstacle once the entries change."""
