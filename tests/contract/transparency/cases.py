"""The jobs whose records are compared."""

from typing import NamedTuple

GROUPS = 2
DATA = {
    "titan": ("stream",),
    "plain": ("map",),
    "function": ("map", "stream"),
    "accelerate": ("map", "stream", "dispatched"),
    "trainer": ("map", "stream", "dispatched"),
    "patched_trainer": ("map", "stream", "dispatched"),
    "lightning": ("map", "stream"),
    "patched_lightning": ("map", "stream"),
    "fabric": ("map",),
}
"""The kinds of data that each front end accepts. "function" is the plain loop with a loader function."""


class Case(NamedTuple):
    front_end: str
    data: str
    workers: int = 0
    ranks: int = 1
    """In each group."""

    def __str__(self):
        return f"{self.front_end}-{self.data}-{self.workers}_workers-{self.ranks}_ranks"

    @property
    def script(self):
        return self.front_end.removeprefix("patched_")

    @property
    def is_patched(self):
        return self.script != self.front_end

    @property
    def environment(self):
        return "own" if self.front_end in ("titan", "plain", "function") else "frameworks"
