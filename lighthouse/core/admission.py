"""Admission control: one process per name, one session per process, one protocol per job (rules L7, L9, L11)."""

from __future__ import annotations

from lighthouse.common.messages import STANDBY, Hello, Process, Retired
from lighthouse.common.versions import PROTOCOL, lighthouse_too_old, mixed_job
from lighthouse.core.failure_detector import FailureDetector
from lighthouse.core.interface import Emit, SendPing
from lighthouse.core.peer import Liveness, Peer, Pending
from lighthouse.core.roster import Roster, gone_message
from lighthouse.core.runs import Runs


class Admission:
    """Adds connecting processes to the roster, immediately or once the previous incarnation is known to be gone."""

    def __init__(self, roster: Roster, detector: FailureDetector, runs: Runs) -> None:
        self._roster = roster
        self._detector = detector
        self._runs = runs

    # --- events ---------------------------------------------------------------------------------------------

    def on_hello(self, new: Pending) -> Peer | None:
        """Handle the hello of a new stream. Return the peer if it is accepted immediately."""
        roster = self._roster
        name = new.process.replica_id
        sessions = (roster.peer(new.process), roster.pending.get(name), roster.standbys.get(new.process))
        if any(_is_stale(new, known) for known in sessions):
            roster.close(new, "a newer session of this process is open")
        elif new.hello.position.progress.phase == STANDBY:
            roster.standbys[new.process] = new
            roster.effects.append(Emit(f"{new.process} connected as a standby"))
        else:
            return self.claim(new)
        return None

    def on_pong(self, peer: Peer) -> None:
        """Reject the pending incarnation as a duplicate, because the old one has answered a ping."""
        pending = self._roster.pending.get(peer.replica_id)
        if pending is not None and pending.ping_ms is not None:
            del self._roster.pending[peer.replica_id]
            reason = (
                f"replica_id {peer.replica_id!r} is in use by the running process {peer.process}: "
                "give every group its own replica_id and every run its own job_id, or end the other process first"
            )
            self._roster.turn_away(pending, Retired(reason))

    def on_waiting_ended(self, process: Process) -> None:
        """Forget a standby or pending incarnation whose current stream has ended."""
        if self._roster.standbys.pop(process, None) is None:
            del self._roster.pending[process.replica_id]

    # --- from the claim of a name to the acceptance ---------------------------------------------------------

    def claim(self, new: Pending) -> Peer | None:
        """Claim the process's name, on its hello or on a standby's first request.

        Return the peer if it is accepted immediately.
        """
        roster = self._roster
        name = new.process.replica_id
        current = roster.peers.get(name)
        waiting = roster.pending.get(name)
        roster.standbys.pop(new.process, None)
        if refusal := self._refusal(new):
            roster.turn_away(new, refusal)
            return None
        if current is None or self._has_place(new) or self._has_replaced(new, current):
            return self._accept(new)
        if waiting is not None and waiting.process != new.process:
            reason = f"another new process of replica_id {name!r} is already waiting to replace it"
            roster.turn_away(new, Retired(reason))
            return None
        # If this process was waiting on an earlier session, the ping that was sent for it still counts.
        new.ping_ms = waiting.ping_ms if waiting is not None else None
        roster.pending[name] = new
        peer = self.resolve(new)
        if peer is None:
            text = f"{new.process} waits until its predecessor {current.process} is confirmed dead"
            roster.effects.append(Emit(text))
        return peer

    def _refusal(self, new: Pending) -> Retired | None:
        """Return the answer to a process that may not join even if its name is free, or None."""
        if answer := self._runs.screen(new.process, new.hello):
            return answer
        if new.process in self._roster.gone:
            return Retired(gone_message(self._roster.gone[new.process]))
        if reason := self.version_conflict(new.process, new.hello):
            return Retired(reason, refused=True)
        return None

    def version_conflict(self, process: Process, hello: Hello) -> str | None:
        """Return why ``process`` is refused for its protocol version, or None.

        Only connected processes count, so a run may follow a killed run of another version. A member of the running
        quorum takes precedence over newcomers that connected while it was disconnected.
        """
        if hello.protocol > PROTOCOL:
            return lighthouse_too_old(hello.protocol, PROTOCOL)
        peers = self._roster.peers.values()
        running = next((peer.protocol for peer in peers if peer.connected), None)
        if running is None or running == hello.protocol:
            return None
        members = (p for p in peers if p.connected and self._roster.is_training(p.process, p.adopted))
        is_first_member = self._roster.is_training(process, hello.quorum) and not any(members)
        if is_first_member:
            return None
        return mixed_job(hello.protocol, running)

    def _has_place(self, new: Pending) -> bool:
        """Return True if ``new`` can be accepted without retiring another process."""
        is_reconnecting = self._roster.peer(new.process) is not None
        return is_reconnecting or self._roster.fits(new.process, new.hello.predecessor)

    def _has_replaced(self, new: Pending, current: Peer) -> bool:
        """Return True if ``new`` is in a later quorum than ``current``: an earlier Lighthouse has accepted it.

        If the replaced process was only frozen, both may connect, in any order, to a Lighthouse that lost its store.
        """
        quorum = new.hello.quorum
        if quorum is None or quorum.rank_of(new.process) is None:
            return False
        known = (current.adopted, current.listed_in, self._roster.q_last)
        return all(quorum.id > q.id for q in known if q and q.rank_of(current.process) is not None)

    def resolve(self, pending: Pending) -> Peer | None:
        """Check whether the predecessor of ``pending`` is alive. If it is not, accept and return the new peer."""
        roster = self._roster
        name = pending.process.replica_id
        current = roster.successors.get(name) or roster.peers.get(name)
        if current is None or self._has_place(pending):
            return self._accept(pending)
        if current.lost:
            return self._replace(current, pending)
        if current.connected:
            if pending.ping_ms is None:
                pending.ping_ms = roster.timer.now_ms
                roster.effects.append(SendPing(current.process, current.session))
            if roster.timer.poll(pending.ping_ms + roster.config.timeouts.heartbeat_timeout_ms):
                return self._replace(current, pending)
        elif current.liveness is Liveness.UNHEARD:
            # The newcomer proves nothing about the old process, but its wait needs a deadline.
            self._detector.excuse(current)
        return None

    def _replace(self, current: Peer, pending: Pending) -> Peer | None:
        """Give up on ``current``. If it was a successor, its predecessor is checked next."""
        if current.replica_id not in self._roster.successors:
            return self._accept(pending)
        self._roster.retire(current.process, f"replaced by {pending.process}")
        pending.ping_ms = None
        return self.resolve(pending)

    def _accept(self, new: Pending) -> Peer:
        """Make ``new`` a peer, or give its peer the new session. Retire whatever is in its way."""
        roster = self._roster
        process = new.process
        hello = new.hello
        name = process.replica_id
        now_ms = roster.timer.now_ms
        while not self._has_place(new):  # A predecessor and its successor may both have to go.
            roster.retire(roster.peers[name].process, f"replaced by {process}")
        self._refuse_other_protocols(hello.protocol)
        if waiting := roster.pending.get(name):
            waiting.ping_ms = None  # The ping was lost with the old session.
            if waiting.process == process:
                del roster.pending[name]
        peer = roster.peer(process)
        is_new = peer is None
        if peer is None:
            peer = Peer(
                process, hello.address, heard_ms=now_ms, moved_ms=now_ms, predecessor=hello.predecessor
            )
            roster.add(peer)
        self._start_session(peer, new)
        self._detector.on_position(peer, hello.position)
        if is_new:
            self._detector.on_first_hello(peer)
        self._runs.admitted(process, hello)
        fields = {"replica_id": roster.name_of(process), "incarnation": process.incarnation}
        roster.effects.append(Emit(f"{process} connected (session {new.session})", "connected", fields))
        return peer

    def _refuse_other_protocols(self, protocol: int) -> None:
        """Retire the connected and pending processes that do not speak ``protocol``."""
        roster = self._roster
        others = [(p.process, p.hello.protocol) for p in roster.pending.values()]
        connected = (p for p in roster.peers.values() if p.connected)
        # All connected peers speak one protocol, so a job with thousands is scanned only if the first one differs.
        first = next(connected, None)
        if first is not None and first.protocol != protocol:
            others += [(p.process, p.protocol) for p in (first, *connected) if p.protocol is not None]
        for process, theirs in others:
            if theirs != protocol:
                roster.retire(process, mixed_job(theirs, protocol), refused=True)

    def _start_session(self, peer: Peer, new: Pending) -> None:
        """Close the peer's old session, forget what was exchanged on it, and copy the new hello."""
        hello = new.hello
        if peer.protocol is not None:  # This is not its first hello.
            peer.reconnected_ms = self._roster.timer.now_ms
        if peer.connected:
            self._roster.close(peer, "the process opened a newer session")
        peer.liveness = new.liveness
        peer.session = new.session
        peer.offered = None
        peer.revoked = None
        peer.request = None
        peer.probe_ms = 0
        peer.address = hello.address
        peer.adopted = hello.quorum
        peer.protocol = hello.protocol
        peer.timeout_ms = hello.timeout_ms
        peer.build_ahead_ms = hello.build_ahead_ms
        peer.link_tests = hello.link_tests
        peer.starting_groups = hello.starting_groups
        if hello.quorum or hello.position.fenced_id:
            peer.had_quorum = True


def _is_stale(new: Pending, known: Peer | Pending | None) -> bool:
    """Return True if ``known`` is the same process as ``new``, on the same or a newer session."""
    return known is not None and known.process == new.process and new.session <= known.session
