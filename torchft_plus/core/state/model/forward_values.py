"""Gives each virtual rank its own copy of the numbers that a forward changes, as under DDP. Pure.

An example is a moving average of the number of positives. A group that computes several virtual ranks would advance it
several times. So an attribute that has changed in two accumulations is *carried*: each virtual rank has its own value, which
is set before its micro-batches and sent with the commit. A group that computes only its own rank sees no difference.

What cannot be carried is named, once this process has computed anything but one rank's accumulations from the first step on.
Keys and values are the texts of ``WatchedModules``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

Rows = dict[str, dict[str, str]]
"""The values of the carried attributes, by virtual rank and key."""
Marks = Mapping[str, object]
"""What the modules hold, by key. Two marks are equal if nothing has changed."""

_WATCHED_ACCUMULATIONS = 3
"""The modules are searched in this many accumulations after a start, after a change of the ranks, and at powers of two."""


class ForwardValues:
    """Follows the accumulations and forwards of one rank.

    Args:
        read: Returns the text of an attribute. It is empty or None if the attribute cannot be carried.
        write: Sets an attribute.
    """

    def __init__(self, read: Callable[[str], str | None], write: Callable[[str, str], object]) -> None:
        self._read = read
        self._write = write
        self._search: Callable[[], Marks] = dict
        self.most_carried = 0
        self.has_split = False
        """Whether this process has computed a part of an accumulation."""
        self.rows: Rows = {}
        """As of the last commit."""
        self.carried: set[str] = set()
        self.drifting: set[str] = set()
        """What forwards keep changing, and is not carried."""
        self._computed: Rows = {}
        """The results of the running step's accumulations that count."""
        self._left: dict[str, str | None] = {}
        """The carried values after the last forward or commit. Any other value comes from the script's other code."""
        self._unknown: set[str] = set()
        """What that code has changed since the last commit, while the ranks had different values."""
        self._first_changed: dict[str, int] = {}
        """The number of the accumulation in which each value was first seen to change."""
        self._named: set[str] = set()
        self._reported: set[str] = set()
        # The number of the running accumulation, counted over all steps of this process. 0 before the first step.
        self._accumulation = 0
        # The modules are searched up to and including the accumulation with this number.
        self._watched_until = _WATCHED_ACCUMULATIONS
        self._before_forward: Marks | None = None
        self._before_accumulation: Marks | None = None
        self._rank: str | None = None
        """The virtual rank of the running accumulation. None between steps, and if the job has no virtual ranks."""
        self._own_rank: str | None = None
        """The virtual rank whose values the modules have between steps."""
        self._ranks: list[str] = []
        """Those of the running step's accumulations, unless the loop is flat."""
        self._last_ranks: list[str] = []
        self._counts = True
        self._is_first_step = False
        self._is_disturbed = False
        """Whether this process has ever differed from one rank of the stock job."""
        self._step_has_forward = False
        self._accumulation_has_forward = False
        self._in_forward = False

    def search_with(self, look: Callable[[], Marks]) -> None:
        """Name the function that searches the modules. Call before the first ``step_begins``."""
        self._search = look

    def step_begins(self, step: int, rank: int | None, counts: bool) -> None:
        """Call after ``step`` commits. ``rank`` and ``counts`` describe the only accumulation of a flat loop."""
        if step.bit_count() == 1:
            self._watched_until = max(self._watched_until, self._accumulation + _WATCHED_ACCUMULATIONS - 1)
        self._rank = None if rank is None else str(rank)
        self._is_first_step = step == 0
        self._last_ranks = self._ranks
        self._ranks = []
        self._computed = {}
        self._counts = counts
        self._accumulation += 1
        self._step_has_forward = False
        self._accumulation_has_forward = False

    def accumulation_begins(self, rank: int, counts: bool, is_whole: bool) -> None:
        """Call before the script gets the first batch of an accumulation."""
        if not self._accumulation:  # No step has begun, because this Manager has no ``ForwardChanges``.
            return
        is_further = bool(self._ranks)
        self._rank = str(rank)
        self._ranks.append(self._rank)
        self._counts = counts
        if is_further:  # ``step_begins`` has counted the step's first accumulation.
            self._accumulation += 1
        self._accumulation_has_forward = False
        if self._rank not in self._last_ranks:
            self._watched_until = self._accumulation + _WATCHED_ACCUMULATIONS - 1
        if is_further or not is_whole:
            self._is_disturbed = True
        if not is_whole:
            self.has_split = True
            self._named |= self.carried
        # This also finds the changes of code that bypasses the wrapper. The first accumulation includes the step's hooks.
        if is_further and self._accumulation <= self._watched_until:
            self._before_accumulation = self._search()

    def accumulation_ended(self) -> None:
        """Call when the script has computed the last batch of an accumulation."""
        if self._before_accumulation is not None:
            self.drifting |= self._repeated(_changed(self._before_accumulation, self._search()))
            self._before_accumulation = None

    def forward_begins(self) -> None:
        """Call before a training forward."""
        if self._rank is None:
            return
        if self.carried:
            self._follow_script()
        if not self._accumulation_has_forward:
            row = self.rows.get(self._rank, {})
            if self._is_first_step and self._own_rank is None:
                self._own_rank = self._rank
            # A rank of the stock job computes one accumulation in a step, which is its own and counts.
            if self._rank != self._own_rank or self._step_has_forward or not self._counts:
                self._is_disturbed = True
                if self._counts:
                    self._named |= self._unknown | (self.carried - row.keys())
            self._put(row)
        self._step_has_forward = True
        self._accumulation_has_forward = True
        self._in_forward = True
        self._before_forward = self._search() if self._accumulation <= self._watched_until else None

    def forward_ended(self) -> None:
        """Call after that forward."""
        if not self._in_forward or self._rank is None:
            return
        self._in_forward = False
        if self._before_forward is not None:
            self._classify(_changed(self._before_forward, self._search()))
            self._before_forward = None
        self._left = {key: self._read(key) for key in self.carried}
        if self._counts:
            self._computed[self._rank] = {key: text for key, text in self._left.items() if text}

    def results(self) -> Rows:
        """Return what this rank sends with the step. Call before each vote."""
        self.forward_ended()  # Under manual optimization, the step ends within the forward.
        if not self.carried:
            return {}
        if self._step_has_forward:
            self._follow_script()
        return self._computed

    def step_ended(self, committed: Rows | None) -> None:
        """Take the results of all contributors, or None if this group has not committed the step."""
        self._rank = None
        if committed is None:
            self._is_disturbed = True
            return
        has_own_results = bool(self.carried and self._computed)
        if not committed and not has_own_results:
            return
        self.rows |= self._computed | committed
        self._carry_rows()
        self._unknown = set()
        if self._own_rank not in self._computed:
            self._own_rank = min(self._computed or committed, key=int)
        self._put(self.rows[str(self._own_rank)])

    def receive(self, rows: Rows) -> None:
        """Take the ``rows`` of a donor or a checkpoint, whose attributes the modules now have."""
        self.rows = dict(rows)
        self._carry_rows()
        self._left = {}

    def take_named(self) -> set[str]:
        """Return the keys whose values may differ from the stock job's, each only once."""
        if self._is_disturbed:
            self._named |= self.drifting
        new = self._named - self._reported
        self._reported |= new
        return new

    def _carry_rows(self) -> None:
        self.carried |= {key for row in self.rows.values() for key in row} - self.drifting

    def _put(self, row: Mapping[str, str]) -> None:
        """Set the carried attributes to the values in ``row``."""
        for key in self.carried:
            if key in row:
                self._write(key, row[key])
            self._left[key] = self._read(key)

    def _follow_script(self) -> None:
        """Respect the changes that other code than a forward has made to the carried values."""
        for key in list(self.carried):
            text = self._read(key)
            if key in self._left and text == self._left[key]:
                continue
            known = {row.get(key) for row in self.rows.values()}
            if self._step_has_forward or not text:
                self._give_up(key)
            elif key in self._left or text not in known:
                if len(known) > 1:
                    self._unknown.add(key)
                self.rows = {rank: row | {key: text} for rank, row in self.rows.items()}

    def _classify(self, changed: set[str]) -> None:
        """Carry each attribute that forwards keep changing, or give it up if it cannot be carried."""
        # A number may describe a tensor that has changed with it, like the length of a cache.
        with_others = {key.rpartition(".")[0] for key in changed if not self._read(key)}
        for key in sorted(self._repeated(changed) | (changed & self.carried)):
            if key.rpartition(".")[0] in with_others or len(self.carried | {key}) > self.most_carried:
                self._give_up(key)
            elif key not in self.carried:
                self.carried.add(key)
                if self._is_disturbed:
                    self._named.add(key)

    def _repeated(self, changed: set[str]) -> set[str]:
        """Return the new keys that have changed in an earlier accumulation too. A single change is an initialization."""
        new = changed - self.carried - self.drifting
        return {
            key
            for key in new
            if self._first_changed.setdefault(key, self._accumulation) != self._accumulation
        }

    def _give_up(self, key: str) -> None:
        self.carried.discard(key)
        self.drifting.add(key)


def _changed(before: Marks, after: Marks) -> set[str]:
    return {key for key, mark in after.items() if before.get(key) != mark}
