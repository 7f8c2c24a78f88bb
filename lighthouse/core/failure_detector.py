"""Detects lost and overdue processes (rule L6). Holds the transitions of ``Liveness`` after a hello.

Five heartbeats fit into the limit, and only every second one is answered, because a reply costs nearly as much as a
heartbeat. If all members are silent for three fifths of the limit, the Lighthouse assumes that it is partitioned, and
declares no member lost. Once one member is back, the others have ``restart_grace`` to follow. Members that never return
are gone after ``outage_limit``.

A stream that closes before its handshake also gets ``restart_grace``: after a cut, TCP may connect just as the member
abandons that attempt. In exchange, a death at that moment is detected later, unless a launcher or peer reports it.

A joiner's wait for an overdue member counts from its first wait at that step, however often it starts over.
"""

from __future__ import annotations

from dataclasses import replace

from lighthouse.common.messages import AWAY, BUSY, FINISHED, SILENT, WAITING_PHASES, Position, Progress
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.interface import Emit
from lighthouse.core.peer import Liveness, Peer
from lighthouse.core.roster import Roster


class FailureDetector:
    """Tracks the liveness of a roster's peers from their streams, heartbeats and training progress."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._config = roster.config
        self._timer = roster.timer
        # Until this time, a process may be missing only because the Lighthouse was paused.
        self._lenient_until_ms = roster.timer.now_ms
        # The shortest limit for progress that any process has reported, and at most ``timeout_ms``. It never grows.
        self._least_limit_ms = self._config.timeouts.timeout_ms
        limit_ms = self._config.timeouts.heartbeat_timeout_ms
        # If no member is heard for this long, the Lighthouse assumes that it is partitioned. It is below the
        # heartbeat timeout, because the last heartbeats before a partition arrive at different times.
        self._long_silence_ms = max(limit_ms - 2 * self._config.timeouts.heartbeat_interval_ms, limit_ms // 2)

    # --- events ---------------------------------------------------------------------------------------------

    def on_handshake(self, peer: Peer) -> None:
        """Record that ``peer`` has shown that it reads its current stream."""
        if peer.liveness is Liveness.OPENING:
            peer.liveness = Liveness.PRESENT
            peer.suspected = False

    def on_message(self, peer: Peer) -> None:
        """Record a message from ``peer``. If all members were silent, give each one grace period to reconnect."""
        if self._roster.is_member(peer):
            if self._hears_no_member():
                for member in self._roster.members():
                    if not member.lost:
                        self.excuse(member)
            self._roster.member_heard_ms = self._timer.now_ms
        peer.heard_ms = self._timer.now_ms
        if peer.liveness is Liveness.PRESENT:
            peer.back_by_ms = None

    def on_position(self, peer: Peer, position: Position) -> None:
        """Record the position in a hello or quorum request. Its progress may be older than the last heartbeat's."""
        newest = max(position.progress, peer.position.progress, key=lambda progress: progress.counter)
        self._update_position(peer, replace(position, progress=newest))

    def on_first_hello(self, peer: Peer) -> None:
        """Keep a process out until it moves, if an earlier Lighthouse has left it out and it is still computing (F71)."""
        roster = self._roster
        adopted = peer.adopted
        has_older_quorum = adopted is not None and roster.q_last is not None and adopted.id < roster.q_last.id
        if has_older_quorum and not roster.is_member(peer):
            peer.overdue = peer.phase not in ("", *WAITING_PHASES, BUSY, AWAY, FINISHED)

    def on_heartbeat(self, peer: Peer, progress: Progress) -> bool:
        """Record a heartbeat. Return True if it changes whether the peer may be in a quorum."""
        self.on_handshake(peer)
        old = peer.position
        before = (peer.overdue, peer.phase == AWAY)
        # This runs for every heartbeat, and dataclasses.replace is slow.
        self._update_position(
            peer, Position(old.fenced_id, old.head, old.voted, old.in_sync, old.disk_head, progress)
        )
        # A peer may become overdue by then. This peer's wait can make any other overdue, at that one's limit.
        self._least_limit_ms = min(self._least_limit_ms, progress.limit_ms or NEVER_MS)
        self._timer.poll(self._timer.now_ms + self._least_limit_ms)
        return before != (peer.overdue, peer.phase == AWAY)

    def on_fault(self, reporter: Peer, named: Peer) -> None:
        """Keep counting a wait for ``named`` that has timed out, although the reporter may go on to compute.

        The reporter's own deadline comes first, because both clocks here start only with a heartbeat.
        """
        timeouts = self._config.timeouts.for_trainer(named.timeout_ms)
        since_ms = reporter.waiting_since_ms
        least_wait_ms = timeouts.timeout_ms - timeouts.heartbeat_timeout_ms
        if since_ms is None or named.waiting_since_ms is not None:
            return
        if self._timer.now_ms - since_ms >= least_wait_ms:
            named.awaited_since_ms = min(named.awaited_since_ms, since_ms)

    def on_disconnect(self, peer: Peer) -> None:
        """Handle the end of the current stream of ``peer``."""
        before = peer.liveness
        peer.liveness = Liveness.BROKEN
        peer.request = None
        if self._roster.is_member(peer) and self._hears_no_member():
            # A healthy process also closes a stream on which it receives nothing.
            peer.liveness = Liveness.UNHEARD
        elif before is Liveness.OPENING:
            self.excuse(peer)  # The peer may have timed out before the connection was established.
        else:
            peer.heard_ms = self._timer.now_ms  # Its time to reconnect begins.

    def on_resume(self) -> None:
        """Reset the timers after a pause of the Lighthouse, whose peers' messages are still unread (F22)."""
        now_ms = self._timer.now_ms
        self._lenient_until_ms = now_ms + self._config.restart_grace_ms
        self._roster.member_heard_ms = now_ms
        for peer in self._roster.peers.values():
            if peer.connected:
                peer.heard_ms = now_ms
        for pending in self._roster.pending.values():
            if pending.ping_ms is not None:
                pending.ping_ms = now_ms

    def excuse(self, peer: Peer) -> None:
        """Give ``peer`` a grace period to reconnect, unless it has had one since its last handshake."""
        if peer.back_by_ms is None:
            peer.back_by_ms = self._timer.now_ms + self._config.restart_grace_ms
        self._timer.poll(peer.back_by_ms)

    def _update_position(self, peer: Peer, position: Position) -> None:
        """Store ``position``, and update the times since which the peer has not moved and has waited."""
        self.on_message(peer)
        if position.progress.counter != peer.position.progress.counter:
            peer.moved_ms = self._timer.now_ms
            peer.waiting_since_ms = None
            peer.awaited_since_ms = NEVER_MS
            if peer.overdue and position.progress.phase != SILENT:
                self._clear_overdue(peer)
        peer.position = position
        if peer.phase == SILENT and not peer.overdue:  # Its leader reports a silent rank (rule M27).
            self._mark_overdue(peer, f"heartbeats stopped{_on_ranks(peer)} at step {position.progress.step}")
        if peer.phase not in WAITING_PHASES:
            peer.waiting_since_ms = None
        elif peer.waiting_since_ms is None:
            peer.waiting_since_ms = self._timer.now_ms
            if peer.waited_at_step != position.progress.step:
                peer.waited_at_step = position.progress.step
                peer.first_wait_ms = self._timer.now_ms

    # --- lost processes -------------------------------------------------------------------------------------

    def find_lost(self) -> None:
        """Mark peers as lost if they have been silent for too long, or have not reconnected in time."""
        limit_ms = self._config.timeouts.heartbeat_timeout_ms
        cut_off = self._may_be_cut_off()
        for peer in self._roster.peers.values():
            if peer.connected and self._timer.poll(peer.heard_ms + limit_ms + 1):
                self._close_silent(peer, cut_off, f"silent for more than {limit_ms} ms")
            if not peer.connected and not peer.lost:
                deadline_ms, reason = self._reconnect_deadline(peer)
                if self._timer.poll(deadline_ms):
                    self._mark_lost(peer, reason)

    def _close_silent(self, peer: Peer, cut_off: bool, reason: str) -> None:
        """Close the stream of a silent peer, and mark it as lost unless its silence may not be its own fault."""
        peer.request = None
        self._roster.close(peer, reason)
        if peer.back_by_ms is not None:
            peer.liveness = Liveness.BROKEN  # It keeps the rest of its grace period.
        elif cut_off and self._roster.is_member(peer):
            peer.liveness = Liveness.UNHEARD
            text = f"{peer.process} is {reason}, like all other members: check the Lighthouse's network"
            self._roster.effects.append(Emit(text))
        else:
            self._mark_lost(peer, reason)

    def _reconnect_deadline(self, peer: Peer) -> tuple[int, str]:
        """Return when a disconnected peer will count as lost, and the reason."""
        config = self._config
        now_ms = self._timer.now_ms
        silent_ms = now_ms - peer.heard_ms
        if peer.suspected:
            return now_ms, "its process ended or is unreachable"
        if peer.back_by_ms is not None:
            end_ms = peer.back_by_ms
            why = f"silent, and not reconnected within {config.restart_grace_ms} ms"
        elif peer.liveness is Liveness.UNHEARD:
            end_ms = now_ms if self._hears_newcomers() else peer.heard_ms + config.certainly_gone_ms
            return end_ms, f"silent for {silent_ms} ms, like all other members"
        elif peer.liveness is Liveness.EXPECTED:
            end_ms = peer.heard_ms + config.restart_grace_ms
            why = f"did not reconnect within {silent_ms} ms"
        else:
            end_ms = peer.heard_ms + config.reconnect_grace_ms
            why = f"its process ended or has been unreachable for {silent_ms} ms"
        return max(end_ms, self._lenient_until_ms), why

    def _mark_lost(self, peer: Peer, reason: str) -> None:
        peer.liveness = Liveness.LOST
        peer.lost_because = reason
        self._roster.emit_lost(peer.process, reason)

    # --- overdue processes ----------------------------------------------------------------------------------

    def find_overdue(self) -> None:
        """Mark peers as overdue if their training is stalled while other peers wait for them (F26).

        A peer's learned limit applies only while a member waits that has a limit too, and so can continue without it.
        """
        roster = self._roster
        active = [p for p in roster.peers.values() if p.connected and (roster.is_member(p) or p.request)]
        waits = [(p.waiting_since_ms, p) for p in active if p.waiting_since_ms is not None]
        # A joiner that waits for a hung donor starts over after each timeout, which must not restart this clock.
        oldest_wait_ms = min(
            (p.first_wait_ms if roster.is_joiner(p) else since for since, p in waits), default=NEVER_MS
        )
        oldest_wait_with_limit_ms = min(
            (since for since, p in waits if p.position.progress.limit_ms and roster.is_member(p)),
            default=NEVER_MS,
        )
        for peer in active:
            is_waiting = peer.waiting_since_ms is not None
            if peer.overdue or is_waiting or peer.phase in (BUSY, AWAY):
                continue
            timeout_ms = self._config.timeouts.for_trainer(peer.timeout_ms).timeout_ms
            learned_ms = peer.position.progress.limit_ms
            awaited_since_ms = min(oldest_wait_ms, peer.awaited_since_ms)
            # Count only the time in which the peer made no progress while others were waiting for it.
            if self._timer.poll(max(peer.moved_ms, awaited_since_ms) + timeout_ms):
                self._mark_stalled(peer, timeout_ms)
            elif learned_ms and self._timer.poll(max(peer.moved_ms, oldest_wait_with_limit_ms) + learned_ms):
                self._mark_stalled(peer, learned_ms)

    def _mark_stalled(self, peer: Peer, limit_ms: int) -> None:
        where = f"{_on_ranks(peer)} at step {peer.position.progress.step}"
        self._mark_overdue(peer, f"training stalled{where} for {limit_ms} ms while other groups were waiting")

    def _mark_overdue(self, peer: Peer, reason: str) -> None:
        peer.overdue = True
        self._roster.emit_lost(peer.process, reason, stalled=True, ranks=list(peer.position.progress.ranks))

    def _clear_overdue(self, peer: Peer) -> None:
        peer.overdue = False
        fields = {"replica_id": self._roster.name_of(peer.process), "incarnation": peer.process.incarnation}
        text = f"{peer.process} is making progress again and may rejoin"
        self._roster.effects.append(Emit(text, "resumed", fields))

    # --- a partition of the Lighthouse ----------------------------------------------------------------------

    def _may_be_cut_off(self) -> bool:
        """Return True if the whole quorum went silent at once, so the Lighthouse itself may be partitioned."""
        if not self._hears_no_member():
            return False
        members = map(self._roster.peer, self._roster.ranks)
        is_quorum_intact = all(peer is not None and not peer.lost for peer in members)
        return is_quorum_intact and not self._hears_newcomers()

    def _hears_no_member(self) -> bool:
        return self._is_long_ago(self._roster.member_heard_ms)

    def _hears_newcomers(self) -> bool:
        """Return True if ``never_wait_for_lost`` is set and a newcomer's request rules out a partition."""
        asking = (p for p in self._roster.peers.values() if p.request and not self._roster.is_member(p))
        return self._config.never_wait_for_lost and any(not self._is_long_ago(p.heard_ms) for p in asking)

    def _is_long_ago(self, heard_ms: int) -> bool:
        return self._timer.now_ms - heard_ms >= self._long_silence_ms


def _on_ranks(peer: Peer) -> str:
    ranks = peer.position.progress.ranks
    if not ranks:
        return ""
    noun = "ranks" if len(ranks) > 1 else "rank"
    return f" on {noun} {', '.join(map(str, ranks))}"
