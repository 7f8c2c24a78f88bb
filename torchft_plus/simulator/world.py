"""What everything in a simulated run shares: time, chance, trace, settings and the oracle's complaint."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, NoReturn

from lighthouse.common.timeouts import Timeouts
from lighthouse.core.interface import CoreConfig
from torchft_plus.manager.core.topology import DEFAULT_SHAPE, TreeShape
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.simulator.scheduler import Scheduler

TRACE_LINES = 4_000
MOMENTS = (
    "quorum",
    "revoked",
    "fault",
    "commit",
    "catching_up",
    "in_sync",
    "refused",
    "vote",
    "block",
    "transfer",
)
"""What an aimed fault may wait for."""


class Violation(AssertionError):
    """A promise was broken; the text says which and how."""


@dataclass(frozen=True, slots=True)
class Pace:
    """How long things take: the least and the most milliseconds."""

    compute_ms: tuple[int, int] = (10, 120)
    apply_ms: tuple[int, int] = (0, 20)
    transfer_ms: tuple[int, int] = (5, 300)
    delay_ms: tuple[int, int] = (0, 8)
    slow_message_chance: float = 0.02
    slow_message_ms: int = 200
    clock_drift: float = 0.0
    """How much faster or slower than true time a clock may run, as a share."""
    settle_ms: tuple[int, int] = (0, 0)
    """How long the Lighthouse reads before it decides on all that it has read."""


@dataclass(frozen=True, slots=True)
class Settings:
    """How one run is set up. Times in milliseconds of virtual time."""

    seed: int
    groups: int = 3
    ranks: int = 1
    tree: TreeShape = DEFAULT_SHAPE
    lighthouse: CoreConfig = field(default_factory=CoreConfig)
    min_replica_size: int = 1
    busy_timeout_ms: int = 15_000
    equal_start: bool = True
    """All groups start from the same initial state; else each from its own."""
    disk: str = "none"
    """Checkpoints: "none", "own" (each replica group reads its own only) or "shared"."""
    reports_exits: bool = True
    standbys: bool = False
    window: int = 0
    """Inner steps between two syncs (DiLoCo); 0: every step is a sync."""
    fragments: int = 1
    """Parts of the model, which take turns."""
    operations: int = 0
    """Reductions of a step that its script asks for one by one, and may look at (``Manager.allreduce``); 0: one at the end."""
    batch: pb.BatchPolicy = field(default_factory=pb.BatchPolicy)
    pace: Pace = field(default_factory=Pace)
    only_deaths: bool = False
    """Nothing goes wrong but deaths, so no survivor may lose a gradient (P3)."""
    cut_link: bool = False
    """The first two groups can never reach each other, also when the faults are over."""
    bad_transfer_chance: float = 0.0
    """A transfer ends with a broken connection, or with bytes that do not match their checksum."""
    wrong_replay_chance: float = 0.0
    """The replay of a recorded step on one rank gives a wrong state, or hangs."""
    slow_reduction_chance: float = 0.0
    """An operation takes up to three times ``timeout_ms``, while its data keeps moving (rule M18)."""
    max_recorded_steps: int | None = None
    """A joiner's record overflows beyond this many steps."""
    slices: int = 0
    """Into how many slices every group wants the state to be cut for its digests; 0: no sentinel."""
    profile: str = "all"
    """Which faults: see ``faults.PROFILES``."""
    faults: int = 8
    aimed_chance: float = 0.4
    """How many of them strike at a moment of the protocol, and not at a time."""
    moments: tuple[str, ...] = MOMENTS
    chaos_ms: int = 6_000

    @property
    def timeouts(self) -> Timeouts:
        """Those of the Lighthouse, which hold for all."""
        return self.lighthouse.timeouts

    @property
    def torchft(self) -> bool:
        """The groups have torchft's managers."""
        return self.profile == "torchft"

    @property
    def survivors(self) -> bool:
        """A rank that loses another one stops its agent and unwinds, while the next life of its group may begin."""
        return self.profile == "survivors"

    def but(self, **changes: Any) -> Settings:
        """With other values for its fields, or for those of ``lighthouse`` and ``pace``."""
        for name, part in (("lighthouse", self.lighthouse), ("pace", self.pace)):
            changes[name] = replace(
                part, **{key: changes.pop(key) for key in list(changes) if hasattr(part, key)}
            )
        return replace(self, **changes)


class World:
    """Time, chance and trace of one run."""

    def __init__(self, settings: Settings, trace: bool = False) -> None:
        self.settings = settings
        self.random = Random(settings.seed)
        self.scheduler = Scheduler(self.random)
        self.calm = False
        """Faults are over: everything is quick and whole."""
        self.absent = int(settings.cut_link)
        """So many groups cannot take part when the faults are over: the others have to go on without them."""
        self.hits: Counter[str] = Counter()
        """How often something happened that a schedule should bring about."""
        self.at_end: list[Callable[[], object]] = []
        """Ends processes, tasks and threads when the run is over."""
        self.keep_trace = trace
        self._trace: deque[tuple[int, str, str, tuple[object, ...]]] = deque(maxlen=TRACE_LINES)

    @property
    def now_ms(self) -> int:
        """Virtual time."""
        return self.scheduler.now_ms

    def fail(self, promise: str, sentence: str) -> NoReturn:
        """A promise is broken. Raises Violation."""
        self.scheduler.failure = self.scheduler.failure or Violation(f"{promise}: {sentence}")
        raise self.scheduler.failure

    def trace(self, who: str, sentence: str, *arguments: object) -> None:
        """Note an event; formatted only if somebody reads it."""
        if self.keep_trace:
            self._trace.append((self.now_ms, who, sentence, arguments))

    def trace_lines(self) -> list[str]:
        """The last events, one line each."""
        return [
            f"{at_ms:7d} {who:14s} {sentence.format(*arguments)}"
            for at_ms, who, sentence, arguments in self._trace
        ]

    def chance(self, probability: float) -> bool:
        """True with this probability."""
        return self.random.random() < probability

    def between(self, bounds: tuple[int, int]) -> int:
        """A whole number within ``bounds``, both included."""
        low, high = bounds
        return low + int(self.random.random() * (high - low + 1))

    def clock_rate(self) -> float:
        """How fast a new clock runs."""
        drift = self.settings.pace.clock_drift
        return 1.0 if not drift else 1 + drift if self.chance(0.5) else 1 - drift

    def hit(self, what: str) -> None:
        """Note that it happened."""
        self.hits[what] += 1

    def delay_ms(self) -> int:
        """How long a message takes that nothing slows down."""
        if not self.calm and self.chance(self.settings.pace.slow_message_chance):
            return self.between((0, self.settings.pace.slow_message_ms))
        return self.between(self.settings.pace.delay_ms)
