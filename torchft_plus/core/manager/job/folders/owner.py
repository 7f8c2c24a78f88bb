"""Holds one group's claim on a checkpoint folder. ``claims.py`` has the rules.

Claims need the storage, but a failure of the storage never refuses or ends a launch.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import random
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from lighthouse.common.event_schema import Refusal
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.folders import claim_port, holders, lost_claims
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles, name_of
from torchft_plus.core.manager.job.folders.claims import Claim, Claimant, ClaimHolder, ClaimStatus
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage import Storage
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_HEARTBEAT_EVERY_S = 10.0
_POLL_S = 0.5
"""The interval while another launch has a claim."""
_CERTAIN_FOR_HEARTBEATS = 2.5
_MOST_ASKED = 8
"""How many holders are asked in one turn. One answer stands for a whole launch."""
_TRIES = 4
"""How often ``acquire`` looks at claims that cannot be read. A group that rejoins its peers needs no storage."""
_OWNER = "owner"


class FolderInUse(SettingsError):
    """Another live launch writes the folder."""


class FolderOwner:
    """One group's claim, held by its rank 0. Any thread may call the methods.

    Args:
        storage, root: the folder.
        holder: this process.
        on_loss: called once with the reason, if another launch gets the folder after ``acquire`` or ``start``.
        find_instance: returns the current ``ClaimHolder.instance``.
        subject: what is claimed. Claims on different subjects do not affect each other. Only the folder's owner
            answers over the network: a turn to save must move on if its holder's storage hangs.
    """

    def __init__(
        self,
        storage: Storage,
        root: str,
        holder: ClaimHolder,
        on_loss: Callable[[str], object] = lambda reason: None,
        find_instance: Callable[[], str] | None = None,
        subject: str = _OWNER,
    ) -> None:
        self._files = ClaimFiles(storage, root, subject)
        self._place = without_password(storage.describe(root))
        self._claimant = Claimant(holder)
        self._on_loss = on_loss
        self._find_instance = find_instance
        self._heartbeats = 0
        """How often it has tried to write its claim. If it never has, it cannot have owned the folder."""
        self._confirmed_at_s = -math.inf
        """The start of the last turn that has both read and written the claims."""
        self._answers = subject == _OWNER and bool(holder.ip)
        self._port: claim_port.ClaimPort | None = None
        self._has_asked_lighthouse = False
        self._has_warned = False
        self._has_reported_loss = False
        self._releases_launch = False
        self._lock = threading.Lock()
        """Held for each turn."""
        self._is_released = threading.Event()
        self._thread: threading.Thread | None = None

    def acquire(self) -> None:
        """Wait until this launch owns the folder, and keep the claim alive from then on.

        Raises:
            FolderInUse: another launch is alive.
        """
        for _ in range(_TRIES):
            try:
                self._settle()
                break
            except OSError:  # The thread keeps trying. Until it knows, it takes over from nobody.
                time.sleep(_POLL_S)
        if self._claimant.status is ClaimStatus.OUSTED:
            raise FolderInUse(self._reason())
        self.start()

    def start(self) -> None:
        """Like ``acquire``, in the background. A refusal goes to ``on_loss``."""
        if self._thread is None and not self._is_released.is_set():
            self._thread = threading.Thread(target=self._run, name="folder-owner", daemon=True)
            self._thread.start()
            atexit.register(self.release)

    def check(self) -> bool:
        """Look at the folder now, and return whether this launch certainly owns it. Call before a save or a removal."""
        self.start()
        try:
            self._settle()
        except OSError:
            return False
        self._report_loss()
        return self._claimant.status is ClaimStatus.OWNING

    @property
    def is_certain(self) -> bool:
        """Whether a heartbeat is so recent that no launch can have taken the folder for silent. It makes no request."""
        age_s = time.monotonic() - self._confirmed_at_s
        is_recent = age_s < min(_CERTAIN_FOR_HEARTBEATS * _HEARTBEAT_EVERY_S, deadlines.SILENT_OWNER_S)
        return self._claimant.status is ClaimStatus.OWNING and is_recent

    @property
    def is_ousted(self) -> bool:
        """Whether another launch is known to have the folder."""
        return self._claimant.status is ClaimStatus.OUSTED

    def refuge(self, looks: bool = True) -> str:
        """Return the subfolder for this launch's saves if it ``is_ousted``, or else an empty string.

        With ``looks``, it first reads the claims unless it ``is_certain``.
        """
        if looks and not self.is_certain:
            self.check()
        return lost_claims.subfolder_for(self._claimant.holder.token) if self.is_ousted else ""

    @property
    def refusal(self) -> Refusal:
        """How the other launch has got the folder, if ``is_ousted``."""
        return Refusal.FOLDER_TAKEN_OVER if self._heartbeats else Refusal.FOLDER_IN_USE

    def release(self, whole_launch: bool = False) -> None:
        """Remove the claim. With ``whole_launch`` no group writes any more, so the claims of dead groups go too."""
        self._releases_launch = whole_launch
        self._is_released.set()
        self._close_port()
        atexit.unregister(self.release)
        if self._thread is not None:
            self._thread.join(deadlines.RELEASE_OF_FOLDER_S)

    def _run(self) -> None:
        pause_s = _HEARTBEAT_EVERY_S if self._claimant.status is ClaimStatus.OWNING else 0
        while not (self._is_released.wait(pause_s) or self.is_ousted):
            pause_s = _HEARTBEAT_EVERY_S
            with contextlib.suppress(OSError):
                self._ask_lighthouse()
                self._turn(is_heartbeat=True)
                if self._claimant.status is not ClaimStatus.OWNING or self._claimant.rivals:
                    pause_s = _POLL_S
            self._report_loss()
        if not self.is_ousted:
            with self._lock, contextlib.suppress(OSError):
                holder = self._claimant.holder
                siblings: set[str] = set()
                if self._releases_launch:  # Further claims may have been written since the last turn.
                    siblings = self._claimant.siblings.union(self._files.of_launch(holder.token))
                self._files.remove([name_of(holder), *siblings])

    def _settle(self) -> None:
        """Take turns until the launch owns the folder or is ousted."""
        claimant = self._claimant
        if not self._has_asked_lighthouse:
            self._ask_lighthouse()
        has_logged = False
        while True:
            self._turn(is_heartbeat=claimant.status is not ClaimStatus.OWNING)
            if claimant.status in (ClaimStatus.OWNING, ClaimStatus.OUSTED) or self._is_released.is_set():
                return
            if rivals := claimant.rivals.keys() - claimant.silent:
                if not has_logged:
                    has_logged = True
                    logger.warning(
                        "%s has a claim on %s: waiting up to %g s to see whether it is alive",
                        _describe(claimant.rivals.get(min(rivals))),
                        self._place,
                        deadlines.SILENT_OWNER_S,
                    )
                time.sleep(_POLL_S)

    def _ask_lighthouse(self) -> None:
        if self._find_instance is not None:
            self._claimant.holder = replace(self._claimant.holder, instance=self._find_instance())
        self._has_asked_lighthouse = True

    def _turn(self, is_heartbeat: bool) -> None:
        """Look at the folder, and write what follows from that. Raises OSError if it cannot be read."""
        claimant = self._claimant
        with self._lock:
            if self.is_ousted:
                return
            began_s = time.monotonic()
            may_be_superseded = began_s - self._confirmed_at_s >= deadlines.SILENT_OWNER_S / 2
            if claimant.status is ClaimStatus.OWNING and may_be_superseded and not self._is_released.is_set():
                with contextlib.suppress(
                    OSError
                ):  # Only a write of its own makes a cache list the folder again.
                    self._files.write(Claim(claimant.holder, claimant.generation, self._heartbeats))
            names, last_generation = self._files.listing()
            is_unopposed = last_generation <= claimant.generation and not claimant.rivals
            if claimant.status is ClaimStatus.OWNING and is_unopposed:
                # Otherwise the reads of a launch would grow with the square of its groups.
                names = [name for name in names if name not in claimant.siblings]
            claims = {name: claim for name in names if (claim := self._files.read(name)) is not None}
            ended = [name for name, claim in claims.items() if holders.has_ended(claim.holder)]
            answered = _answering({name: claims[name].holder for name in claimant.to_ask(claims)})
            answered = [name for name in answered if not self._is_copy(claims[name].holder)]
            claimant.observe(claims, ended, answered, last_generation, time.monotonic())
            may_write = claimant.status is not ClaimStatus.ASKING and not self._is_released.is_set()
            if self.is_ousted:
                self._close_port()
                with contextlib.suppress(OSError):
                    self._files.remove([name_of(claimant.holder)] if self._heartbeats else [])
            elif is_heartbeat and may_write:
                predecessors = [
                    name
                    for name in claimant.siblings & claims.keys()
                    if claims[name].holder.group == claimant.holder.group
                ]
                self._write(last_generation, {*ended, *claimant.silent, *predecessors}, began_s)

    def _is_copy(self, holder: ClaimHolder) -> bool:
        try:  # The holder's path may be on a mount that hangs.
            look = start_reading(partial(self._files.is_copy, holder))
        except RuntimeError:  # No thread can start while Python exits.
            return False
        return ends_within(look, deadlines.LISTING_S) and look.exception() is None and look.result()

    def _write(self, last_generation: int, obsolete: set[str], looked_at_s: float) -> None:
        claimant = self._claimant
        self._heartbeats += 1
        self._open_port()
        try:
            self._files.write(Claim(claimant.holder, claimant.generation, self._heartbeats))
            claimant.written(time.monotonic())
            self._confirmed_at_s = looked_at_s
            if claimant.generation > last_generation:
                self._files.begin_generation(claimant.generation, last_generation)
            if claimant.status is ClaimStatus.OWNING and (obsolete := obsolete - {name_of(claimant.holder)}):
                self._files.remove(sorted(obsolete))
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning("a second launch in %s may go unnoticed: %s", self._place, error)

    def _open_port(self) -> None:
        if self._answers and self._port is None:
            with contextlib.suppress(OSError, RuntimeError):  # No thread can start while Python exits.
                holder = replace(self._claimant.holder, folder=self._files.real_root())
                self._port = claim_port.ClaimPort(holder)
                self._claimant.holder = replace(holder, port=self._port.number)

    def _close_port(self) -> None:
        if self._port is not None:
            self._port.close()

    def _report_loss(self) -> None:
        if self.is_ousted and not (self._has_reported_loss or self._is_released.is_set()):
            self._has_reported_loss = True
            self._on_loss(self._reason())

    def _reason(self) -> str:
        winner = self._claimant.ousted_by
        other = _describe(winner)
        if self.refusal is Refusal.FOLDER_TAKEN_OVER:
            return (
                f"{other} has taken over the checkpoints in {self._place}, so this one ends. To run both, give"
                " each a folder of its own"
            )
        reason = (
            f"{other} is writing checkpoints to {self._place}. Stop it with torchft-plus stop, wait until it has"
            " ended, or give this launch another folder"
        )
        if winner is None or not winner.folder:
            return reason
        if (winner.host, winner.folder) == (self._claimant.holder.host, self._place):
            return reason
        return (
            f"{reason}. Its folder is {winner.folder} on {winner.host}: if this one is only a copy of that, remove"
            f" {self._place}/{OWN_FOLDER}/{_OWNER}"
        )


def owner_for(
    storage: Storage, root: str, settings: Settings, report: Callable[[str, Refusal], object]
) -> FolderOwner:
    """Return this group's claim. If it is lost, ``report`` logs the reason, and ``lost_claims`` ends the launch."""

    def end(reason: str) -> None:
        report(reason, owner.refusal)
        place = without_password(storage.describe(f"{root}/{owner.refuge(looks=False)}"))
        lost_claims.end(settings, reason, owner.refusal, place)

    owner = FolderOwner(
        storage, root, holders.holder_of(settings), end, partial(holders.lighthouse_instance, settings)
    )
    return owner


def _answering(others: dict[str, ClaimHolder]) -> list[str]:
    """Ask some of these holders at once, and return the names of those that prove that they are alive."""
    names = random.SystemRandom().sample(sorted(others), min(len(others), _MOST_ASKED))
    try:
        asked = {name: start_reading(partial(claim_port.answers, others[name])) for name in names}
    except RuntimeError:  # No thread can start while Python exits.
        return [name for name in names[:1] if claim_port.answers(others[name])]
    return [name for name, answer in asked.items() if answer.result()]


def _describe(holder: ClaimHolder | None) -> str:
    if holder is None:
        return "another launch"
    batch_job = f"SLURM job {holder.succession[0]}, " if holder.succession else ""
    return (
        f"another launch ({batch_job}job id {holder.job_id}, Lighthouse {holder.lighthouse}, process {holder.pid}"
        f" on {holder.host})"
    )
