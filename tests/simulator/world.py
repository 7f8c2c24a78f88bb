"""State shared by a whole simulated run: virtual time, randomness, the trace, settings and failure reporting."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Literal, NoReturn

from lighthouse.common.timeouts import Timeouts
from lighthouse.core.interface import CoreConfig
from simulator.scheduler import Scheduler
from torchft_plus.core.manager.protocol.step_limit import FLOOR_MS
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, TreeShape
from torchft_plus.pb import peer_pb2 as pb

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
"""The protocol events that can trigger a targeted fault."""


class Violation(AssertionError):
    """A promise was violated. The message says which one and how."""


@dataclass(frozen=True, slots=True)
class Pace:
    """Timing of a run. Each pair is a minimum and a maximum in milliseconds."""

    compute_ms: tuple[int, int] = (10, 120)
    apply_ms: tuple[int, int] = (0, 20)
    transfer_ms: tuple[int, int] = (5, 300)
    delay_ms: tuple[int, int] = (0, 8)
    slow_message_chance: float = 0.02
    slow_message_ms: int = 200
    slowdowns: tuple[tuple[str, int, int, float], ...] = ()
    """Each entry makes a group slower: its name, the first and the last step, and the factor."""
    clock_drift: float = 0.0
    """The fraction by which a clock may run fast or slow."""
    build_ms: tuple[int, int] = (0, 10)
    """How long a communicator's build takes once all members have begun it."""
    store_ms: tuple[int, int] | None = None
    """How long a call of the Lighthouse's store takes. With None, nothing else happens during one."""
    settle_ms: tuple[int, int] = (0, 0)
    """How long the Lighthouse collects messages before it processes them together."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Settings of one run. Times are in milliseconds of virtual time."""

    seed: int
    groups: int = 3
    ranks: int = 1
    tree: TreeShape = DEFAULT_SHAPE
    lighthouse: CoreConfig = field(default_factory=CoreConfig)
    min_replica_size: int = 1
    busy_timeout_ms: int = 15_000
    limit_floor_ms: int = FLOOR_MS
    early_eviction: Literal["auto", "always", "never"] = "auto"
    watchdog: bool = False
    """If True, the launcher kills hung groups. Otherwise they have to end by themselves."""
    hang_timeout_ms: int | None = None
    """The watchdog's long limit; None for its default."""
    equal_start: bool = True
    """If True, all groups start from the same initial state. Otherwise each has its own."""
    announces_groups: bool = False
    """If True, the groups know how many they are, and so take the first step together (rule R3)."""
    disk: str = "none"
    """Checkpoints: "none", "own" (each replica group reads its own only) or "shared"."""
    reports_exits: bool = True
    standbys: bool = False
    canaries: bool = False
    """If True, a restarted group may be the canary of an update, whose code may compute other gradients."""
    build_ahead: bool = False
    state_transport: Literal["auto", "communicator", "http"] = "http"
    window: int = 0
    """Inner steps between two syncs (DiLoCo); 0: every step is a sync."""
    fragments: int = 1
    """Number of model fragments, which sync in turn."""
    operations: int = 0
    """Number of ``Manager.allreduce`` calls per step, whose results the script may read.

    With 0, there is one reduction at the end of the step.
    """
    batch: pb.BatchPolicy = field(default_factory=pb.BatchPolicy)
    pace: Pace = field(default_factory=Pace)
    only_deaths: bool = False
    """If True, deaths are the only faults, so no survivor may lose a gradient (P3)."""
    only_hangs: bool = False
    """If True, hangs and orders are the only faults, so exactly the hung groups must be reported and evicted."""
    only_pauses: bool = False
    """If True, pauses shorter than ``busy_timeout_ms`` are the only faults, so the newest state must survive (P14)."""
    only_dead_nics: bool = False
    """If True, lasting faults of single groups' links are the only faults, so no other group may suffer (rule L17)."""
    spare_hosts: int = 0
    """How often the launcher can move a group whose host is at fault."""
    lasting_ms: int = 0
    """For how long after the fault phase the faults of the data network stay, at least."""
    links_may_flap: bool = False
    """If True, a fault of the data network may keep passing and returning during the fault phase."""
    flapping: bool = False
    """If True, the run has the faults of ``flaps`` instead of its profile's, and its goodput is checked (rule L19)."""
    cut_link: bool = False
    """If True, the first two groups can never reach each other, even after the fault phase."""
    bad_transfer_chance: float = 0.0
    """Probability that a transfer ends with a broken connection or a checksum mismatch."""
    wrong_replay_chance: float = 0.0
    """Probability that the replay of a recorded step on one rank produces a wrong state or hangs."""
    spike_chance: float = 0.0
    """Probability that a batch gives a huge gradient, and that a host computes one. Above 0, spikes are skipped (rule M23)."""
    nan_chance: float = 0.0
    """Probability that a micro-batch of a constant batch has a gradient that is not finite, in any group (rule M11)."""
    on_nonfinite: pb.Nonfinite.Response = pb.Nonfinite.SKIP
    """With SHOW, the script skips the update itself."""
    flat_loop: bool = False
    """If True, a batch that waits is declared as a constant one, and the loop cannot compute a batch again."""
    halt_chance: float = 0.0
    """Probability that a rank finds a difference from the stock job in a step (rule M34)."""
    slow_reduction_chance: float = 0.0
    """Probability that an operation takes up to three times ``timeout_ms`` while still making progress (rule M18)."""
    max_recorded_steps: int | None = None
    """A joiner's record is full at this many steps. With 0, its first step overflows it."""
    slices: int = 0
    """Number of slices into which each group splits its state for digests. 0 disables the sentinel."""
    profile: str = "all"
    """The fault profile, a key of ``faults.PROFILES``."""
    faults: int = 8
    aimed_chance: float = 0.4
    """Probability that a fault is triggered by a protocol event instead of at a random time."""
    moments: tuple[str, ...] = MOMENTS
    chaos_ms: int = 6_000

    @property
    def timeouts(self) -> Timeouts:
        """The Lighthouse's timeouts, which apply to all groups."""
        return self.lighthouse.timeouts

    @property
    def torchft(self) -> bool:
        """True if the groups run torchft's managers."""
        return self.profile == "torchft"

    @property
    def restarts_ranks(self) -> bool:
        """True if ranks survive the death of a peer rank and unwind, while their group's next incarnation may start."""
        return self.profile == "survivors"

    def but(self, **changes: Any) -> Settings:
        """Return a copy with the given fields changed, including fields of ``lighthouse`` and ``pace``."""
        for name, part in (("lighthouse", self.lighthouse), ("pace", self.pace)):
            changes[name] = replace(
                part, **{key: changes.pop(key) for key in list(changes) if hasattr(part, key)}
            )
        return replace(self, **changes)


class World:
    """The virtual time, random generator and trace of one run."""

    def __init__(self, settings: Settings, trace: bool = False) -> None:
        self.settings = settings
        self.random = Random(settings.seed)
        self.scheduler = Scheduler(self.random)
        self.calm = False
        """True once the fault phase has ended."""
        self.absent = int(settings.cut_link)
        """Number of groups that cannot participate even after the fault phase. The others must continue without them."""
        self.hits: Counter[str] = Counter()
        """Coverage counters: how often each situation of interest occurred."""
        self.at_end: list[Callable[[], object]] = []
        """Callbacks that terminate processes, tasks and threads at the end of the run."""
        self.keep_trace = trace
        self._trace: deque[tuple[int, str, str, tuple[object, ...]]] = deque(maxlen=TRACE_LINES)

    @property
    def now_ms(self) -> int:
        """Virtual time."""
        return self.scheduler.now_ms

    def fail(self, promise: str, sentence: str) -> NoReturn:
        """Raise Violation for ``promise``."""
        self.scheduler.failure = self.scheduler.failure or Violation(f"{promise}: {sentence}")
        raise self.scheduler.failure

    def trace(self, who: str, sentence: str, *arguments: object) -> None:
        """Record an event in the trace. It is formatted only when the trace is read."""
        if self.keep_trace:
            self._trace.append((self.now_ms, who, sentence, arguments))

    def trace_lines(self) -> list[str]:
        """Return the last events, one line each."""
        return [
            f"{at_ms:7d} {who:14s} {sentence.format(*arguments)}"
            for at_ms, who, sentence, arguments in self._trace
        ]

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.random.random() < probability

    def between(self, bounds: tuple[int, int]) -> int:
        """Return a random integer within ``bounds``, inclusive."""
        low, high = bounds
        return low + int(self.random.random() * (high - low + 1))

    def clock_rate(self) -> float:
        """Return a random rate for a new clock."""
        drift = self.settings.pace.clock_drift
        return 1.0 if not drift else 1 + drift if self.chance(0.5) else 1 - drift

    def hit(self, what: str) -> None:
        """Increment the coverage counter ``what``."""
        self.hits[what] += 1

    def delay_ms(self) -> int:
        """Return a random delay for a message on a link that is not slowed down."""
        if not self.calm and self.chance(self.settings.pace.slow_message_chance):
            return self.between((0, self.settings.pace.slow_message_ms))
        return self.between(self.settings.pace.delay_ms)
