"""Explains a slow start, and detects a program that runs without creating a Manager. Pure."""

from __future__ import annotations

from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes
from lighthouse.history.units import first_few
from torchft_plus.core.launch.display.scheduler_messages import with_reasons

PATIENCE_S = 30.0
"""The wait for the Lighthouse, a host or a first Manager."""
_REMIND_EVERY_S = 300.0
UNPATCHED = (
    "--patch-trainers covers only transformers.Trainer and Lightning's Trainer, in a Python that keeps the launcher's"
    " PYTHONPATH; port any other loop (docs/pytorch.md)"
)


class StartWatch:
    """Warns once about groups that have never created a Manager. It stops none, because they may be loading a model.

    Args:
        patch_trainers: ``launch.patch_trainers``.
        is_stock_job: the program is not meant to create a Manager.
    """

    def __init__(self, patch_trainers: bool = False, is_stock_job: bool = False) -> None:
        self._is_stock_job = is_stock_job
        self._advice = UNPATCHED if patch_trainers else "create a torchft_plus.Manager (docs/pytorch.md)"
        self._patience_s = _REMIND_EVERY_S if patch_trainers else PATIENCE_S
        """A tool creates its trainer only after it has loaded the model and the data."""
        self._spawned_s: dict[str, float] = {}
        """When each group without a Manager was started, oldest first."""
        self._settled = {"lighthouse"}
        self._remind_at_s: dict[str, float] = {}
        self._nodes = Nodes()

    def feed(self, event: Event, now_s: float) -> None:
        """Receive an event from any log."""
        self._nodes.add(event)
        if self._is_stock_job:
            return
        name = event.subject
        if event.kind == "spawn" and event.integer("life") == 1 and name not in self._settled:
            self._spawned_s.setdefault(name, now_s)
        elif event.kind == "start" or (event.kind == "exit" and not event.integer("status")):
            self._settled.add(name)
            self._spawned_s.pop(name, None)

    def waiting(self, awaited: list[str], now_s: float) -> str:
        """Return a message that names the hosts or services that the run has long been waiting for, if one is due."""
        self._remind_at_s = {name: self._remind_at_s.get(name, now_s + PATIENCE_S) for name in awaited}
        if all(now_s < at_s for at_s in self._remind_at_s.values()):
            return ""
        self._remind_at_s = dict.fromkeys(awaited, now_s + _REMIND_EVERY_S)
        nodes = self._nodes
        text = f"Still waiting for {first_few([nodes.current_label(name) for name in awaited])} to be ready"
        return with_reasons(text, [nodes.why_waiting(name) or nodes.why_gone(name) for name in awaited]) + "."

    def warning(self, now_s: float) -> str:
        """Return the message to show now, or an empty string."""
        if now_s - next(iter(self._spawned_s.values()), now_s) < self._patience_s:
            return ""
        late = [name for name, since_s in self._spawned_s.items() if now_s - since_s >= self._patience_s / 2]
        self._settled.update(late)
        for name in late:
            del self._spawned_s[name]
        return (
            f"WARNING: no Manager after {self._patience_s:.0f} s in {first_few(late)}. If the program is still loading,"
            " ignore this. If it is training, each group trains a separate copy with no fault tolerance:"
            f" {self._advice}."
        )
