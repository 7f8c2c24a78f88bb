"""Which launch may write a checkpoint folder. Pure.

Each group of the owning launch keeps a *claim* in the folder, and changes it with every heartbeat. A claim is alive once an
observer has seen it change, or its holder has answered over the network. It is silent once neither has happened for
``SILENT_OWNER`` on the observer's own clock. Object stores have no exclusive creation, so a launch writes its claim and
then looks again. If two live launches have claimed the folder, the one that did so first keeps it.

A launch that takes the folder from a silent owner begins a new *generation*. The folder remembers that, so an owner that
was paused learns that it is superseded, even after its successor has ended. An owner that has not been silent lately was
only hidden by a cache. It has the newer state, so it joins its rival's generation and keeps the folder.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from torchft_plus.core.process import deadlines

FIRST_GENERATION = 1
_LONGEST_CACHE_S = 600.0
"""The wait for a takeover to show, after an owner has been silent. Then it forgets that silence."""


@dataclass(frozen=True, slots=True)
class ClaimHolder:
    """The process that holds a claim, which is rank 0 of a group."""

    group: str
    token: str
    """The id of its launch. Without a launcher, a random id of the process."""
    job_id: str
    lighthouse: str
    """The Lighthouse's address, as this process spells it."""
    is_loopback: bool = False
    """That address means another Lighthouse on another machine."""
    instance: str = ""
    """The id of the Lighthouse's process, or empty if it does not tell."""
    chain: str = ""
    succession: tuple[int, ...] = ()
    """Orders the jobs and requeues of one SLURM ``chain``."""
    host: str = ""
    machine: str = ""
    """Equal for processes that can see each other's ``pid``."""
    pid: int = 0
    started: str = ""
    """Tells the process from a later one with the same ``pid``."""
    ip: str = ""
    port: int = 0
    """Where the process answers while it holds the claim, or 0. See ``claim_port.py``."""
    folder: str = ""
    """The real path or the URL of what it answers for. A copy of that folder has the claim too."""
    since_s: float = 0.0
    """The time of day of its launch's first claim. It only orders live launches, so a wrong clock costs no safety."""

    def trains_with(self, other: ClaimHolder) -> bool:
        """Return whether both are groups of one launch. In doubt they are, so that no group is refused by its own run."""
        if self.token == other.token:
            return True
        if self.job_id != other.job_id or self.succeeds(other) or other.succeeds(self):
            return False
        if self.lighthouse == other.lighthouse and (not self.is_loopback or self.machine == other.machine):
            return True
        return self.instance == other.instance or not (self.instance and other.instance)

    def succeeds(self, other: ClaimHolder) -> bool:
        """Return whether the scheduler has started this holder's job in place of the other's."""
        is_same_chain = bool(self.chain) and self.chain == other.chain
        return is_same_chain and bool(other.succession) and self.succession > other.succession

    def outranks(self, other: ClaimHolder) -> bool:
        """Return whether this launch gets the folder if both are alive. The groups of a launch decide alike."""
        if self.succeeds(other) or other.succeeds(self):
            return self.succeeds(other)
        return self._precedence > other._precedence

    @property
    def _precedence(self) -> tuple[float, str]:
        return -self.since_s, f"{self.instance or self.token} {self.job_id}"


@dataclass(frozen=True, slots=True)
class Claim:
    """The contents of one holder's file."""

    holder: ClaimHolder
    generation: int
    heartbeats: int


class ClaimStatus(Enum):
    """Where a holder is on its way to the folder."""

    ASKING = auto()
    """It has written nothing, and waits to see whether another launch is alive."""
    CLAIMING = auto()
    """It writes its claim, and waits until other launches have noticed that."""
    OWNING = auto()
    OUSTED = auto()
    """Another launch has the folder. This is final."""


@dataclass(slots=True)
class _Rival:
    """The claim of another launch, as it was last seen."""

    claim: Claim
    unchanged_since_s: float
    is_silent: bool = False
    has_changed: bool = False

    @property
    def is_alive(self) -> bool:
        return self.has_changed and not self.is_silent


class Claimant:
    """One holder's decisions. Claims are identified by the names of their files."""

    def __init__(self, holder: ClaimHolder) -> None:
        self.holder = holder
        self.status = ClaimStatus.ASKING
        self.generation = FIRST_GENERATION
        """The generation of its claim. It is chosen when the holder begins to claim, and only rises from then on."""
        self.ousted_by: ClaimHolder | None = None
        """None if the launch that has superseded this one has ended."""
        self.siblings: set[str] = set()
        """The claims of this launch. They stay so, even if its Lighthouse is replaced."""
        self._rivals: dict[str, _Rival] = {}
        self._claimed_at_s = 0.0
        self._written_at_s = 0.0
        self._silent_at_s = -math.inf
        """When it had last not written for so long that another launch was right to take the folder."""

    @property
    def rivals(self) -> dict[str, ClaimHolder]:
        """The claims of other launches in the last observation."""
        return {name: rival.claim.holder for name, rival in self._rivals.items()}

    @property
    def silent(self) -> list[str]:
        """Those of ``rivals`` whose holders count as dead."""
        return [name for name, rival in self._rivals.items() if rival.is_silent]

    def to_ask(self, claims: Mapping[str, Claim]) -> list[str]:
        """Return those of the folder's ``claims`` whose holders' answers would matter."""
        settled = self.siblings.union(self.silent)
        return [name for name in claims.keys() - settled if not self.holder.trains_with(claims[name].holder)]

    def written(self, now_s: float) -> None:
        """Record that the storage has taken a heartbeat."""
        self._notice_own_silence(now_s)
        self._written_at_s = now_s

    def observe(
        self,
        claims: Mapping[str, Claim],
        ended: Collection[str],
        answered: Collection[str],
        last_generation: int,
        now_s: float,
    ) -> None:
        """Advance by one look at the folder.

        Args:
            claims: the folder's.
            ended: those whose processes are known to be gone.
            answered: those whose processes have just proved that they are alive.
            last_generation: the newest that the folder remembers.
            now_s: a monotonic time.
        """
        self.siblings.update(name for name, claim in claims.items() if self.holder.trains_with(claim.holder))
        others = claims.keys() - self.siblings - set(ended)
        self._rivals = {
            name: self._follow(name, claims[name], name in answered, now_s) for name in sorted(others)
        }
        own = [claims[name] for name in self.siblings & claims.keys()]
        own_generation = max((claim.generation for claim in own), default=0)
        since_s = min([self.holder.since_s, *(claim.holder.since_s for claim in own)])
        self.holder = replace(self.holder, since_s=since_s)
        if self.status is ClaimStatus.ASKING:
            self._ask(own_generation, last_generation, now_s)
        elif self.status is not ClaimStatus.OUSTED:
            self.generation = max(self.generation, own_generation)
            self._defend(last_generation, now_s)

    def _follow(self, name: str, claim: Claim, has_answered: bool, now_s: float) -> _Rival:
        rival = self._rivals.get(name)
        if rival is None or rival.claim != claim or has_answered:
            return _Rival(claim, now_s, has_changed=rival is not None)
        rival.is_silent = now_s - rival.unchanged_since_s >= deadlines.SILENT_OWNER_S
        return rival

    def _ask(self, own_generation: int, last_generation: int, now_s: float) -> None:
        """Join the launch's own claim, give way to a live rival, or claim the folder once all rivals are silent."""
        rivals = self._rivals.values()
        newest = max([last_generation, *(rival.claim.generation for rival in rivals)])
        in_the_way = [rival for rival in rivals if not self.holder.succeeds(rival.claim.holder)]
        if own_generation >= newest:
            self._claim(own_generation, now_s)
        elif alive := [rival for rival in in_the_way if rival.is_alive]:
            self._oust(alive[0].claim.holder)
        elif all(rival.is_silent for rival in in_the_way):
            self._claim(newest + 1 if rivals else newest, now_s)

    def _defend(self, last_generation: int, now_s: float) -> None:
        """Give way to a newer generation or a rival that outranks this launch. Own the folder once rivals could notice."""
        self._notice_own_silence(now_s)
        generations = [rival.claim.generation for rival in self._rivals.values()]
        outranks_all = all(self.holder.outranks(rival) for rival in self.rivals.values())
        has_been_silent = now_s - self._silent_at_s < _LONGEST_CACHE_S
        if self._rivals and outranks_all and not has_been_silent:
            # Within one generation, the launch that is outranked gives way.
            self.generation = max(self.generation, last_generation, *generations)
        winner = next((rival.claim.holder for rival in self._rivals.values() if self._loses_to(rival)), None)
        # A superseded launch removes its claim when it notices, and may be in a save until then.
        is_unopposed = all(rival.is_silent for rival in self._rivals.values())
        if winner is not None or last_generation > self.generation:
            self._oust(winner)
        elif is_unopposed or now_s - self._claimed_at_s >= deadlines.SILENT_OWNER_S:
            self.status = ClaimStatus.OWNING

    def _loses_to(self, rival: _Rival) -> bool:
        if rival.claim.generation != self.generation:
            return rival.claim.generation > self.generation
        return rival.is_alive and rival.claim.holder.outranks(self.holder)

    def _notice_own_silence(self, now_s: float) -> None:
        if now_s - self._written_at_s >= deadlines.SILENT_OWNER_S:
            self._silent_at_s = now_s

    def _claim(self, generation: int, now_s: float) -> None:
        self.status = ClaimStatus.CLAIMING
        self.generation = generation
        self._claimed_at_s = now_s
        self._written_at_s = now_s

    def _oust(self, winner: ClaimHolder | None) -> None:
        self.status = ClaimStatus.OUSTED
        self.ousted_by = winner
