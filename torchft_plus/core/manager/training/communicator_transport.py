"""One rank's part in carrying the state over a quorum's communicator (rule M32).

The transfer is the first use of that communicator, so a rank posts no reduction until its part has ended. Every
failure ends the quorum, because the other side would wait for the rest.
"""

from __future__ import annotations

import logging
import threading
import traceback
from collections.abc import Callable
from functools import partial

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.manager.control.communicator_builder import CommunicatorBuilder
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.manager.protocol.control_blocks import to_head
from torchft_plus.core.manager.protocol.rank_core import done
from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.transport.link import Link
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

_POLL_MS = 1_000
"""The longest wait between two checks for a communicator. A turn of the mailbox ends it earlier."""
_MAX_OBSTACLE_CHARACTERS = 200


class CommunicatorTransport:
    """Tells the leader what this rank can do, sends the state on a helper thread, and runs a joiner's receiving.

    Args:
        server: Has the snapshots to send.
        communicators: Has the communicator of each quorum.
        mailbox: Wakes the training thread when the transfer has ended.
        report: Sends a frame to the leader (any thread).
        system: Provides threads and the transfer itself.
    """

    def __init__(
        self,
        server: StateServer,
        communicators: CommunicatorBuilder,
        mailbox: Mailbox,
        report: Callable[[pb.RankFrame], None],
        system: System,
    ) -> None:
        self._server = server
        self._communicators = communicators
        self._mailbox = mailbox
        self._report = report
        self._system = system
        self.why_not = "nothing else is set up"
        """Why this rank takes part only in downloads. Empty if it can use the communicator."""
        self.before_sending: Callable[[], None] = lambda: None
        """Blocks until the collectives that a helper thread launches within the group have ended."""
        self._is_forced = False
        """Whether ``state_transport`` is "communicator"."""
        self._offer: pb.CarrierOffer | None = None
        """What the leader was last told that this rank can do. None if it was told nothing."""
        self._obstacle = ""
        self._copy_room = 1.0
        self._lock = threading.Lock()
        """Held to change ``_sender``, ``_begun_id`` and ``_ended_id``."""
        self._sender: threading.Thread | None = None
        self._begun_id = 0
        """The last quorum in which this rank has begun to send, so that it sends only once in each."""
        self._ended_id = 0
        """The last quorum in which this rank has done its part, as a sender or a receiver.

        It never decreases. A failed transfer does not set it, so that quorum's communicator carries no reduction.
        """

    # --- the offer: training thread ---

    def start(self, why_not: str, is_forced: bool) -> None:
        """Set what the settings and the backend allow. Call before the rank reports that it is ready."""
        self.why_not = why_not
        self._is_forced = is_forced
        self._update_offer()

    def set_obstacle(self, obstacle: str) -> None:
        """Record why the other groups would wait for a download, or with an empty string that they would not."""
        self._obstacle = obstacle[:_MAX_OBSTACLE_CHARACTERS]
        self._update_offer()

    def set_copy_room(self, share: float) -> None:
        """Record how much of its state this rank has room to copy, as a share of the whole."""
        self._copy_room = round(max(0.0, min(1.0, share)), 2)
        self._update_offer()

    def _update_offer(self) -> None:
        """Send the offer to the leader if it has changed. A rank that can only download sends none."""
        obstacle = 'state_transport is "communicator"' if self._is_forced else self._obstacle
        offer = pb.CarrierOffer(obstacle=obstacle, copy_room=self._copy_room)
        if not self.why_not and offer != self._offer:
            self._offer = offer
            self._report(pb.RankFrame(carrier=offer))

    # --- the transfer: any thread ---

    def is_pending(self, quorum: pb.ConfigureCommand) -> bool:
        """Return True if this rank must not use the quorum's communicator for reductions yet."""
        has_part = quorum.receives or len(quorum.receivers) > 0
        return has_part and self._ended_id != quorum.quorum_id

    def may_still_send(self, quorum: pb.ConfigureCommand) -> bool:
        """Return True if this rank has a part to send, and the quorum's communicator has not failed."""
        return not quorum.receives and self.is_pending(quorum) and self._is_alive(quorum.quorum_id)

    def send(self, quorum: pb.ConfigureCommand) -> None:
        """Begin to send, if this rank has a part to send and the communicator is ready. Never blocks.

        Call only where a reduction could be launched, so that the order of launches stays safe.
        """
        if not quorum.receivers:
            return
        communicator = self._communicators.current(quorum.quorum_id)
        if communicator is None:
            return
        with self._lock:
            if self._begun_id != quorum.quorum_id:
                self._begun_id = quorum.quorum_id
                self._sender = self._system.spawn("state-send", partial(self._send, quorum, communicator))

    def receive(self, order: pb.DonorsCommand, receive: Callable[[Callable[[], Link]], None]) -> None:
        """Call ``receive`` with a function that waits for the communicator, and report a failure to the leader."""
        connect = partial(self._wait_for_link, order.quorum_id)
        self._take_part(order.quorum_id, order.head.step, lambda: receive(connect))

    def close(self, timeout_ms: int) -> None:
        """Wait for the sending thread. Call after the communicator is retired."""
        if self._sender is not None:
            self._sender.join(timeout_ms / 1000)

    def _send(self, quorum: pb.ConfigureCommand, communicator: Communicator) -> None:
        """Send the snapshot of the quorum's base to this rank's receivers. Runs on the sending thread."""
        become_helper("state")
        head = to_head(quorum.base)
        receivers = list(quorum.receivers)
        attempt = pb.Attempt(quorum_id=quorum.quorum_id, step=head.step + 1)

        def send() -> None:
            # Nothing is posted yet, so only this report gives the wait a deadline.
            self._report(pb.RankFrame(waiting=pb.RankWaiting(attempt=attempt, sends_state=True)))
            try:
                self.before_sending()
                self._system.send_state(self._server, head, self._system.state_link(communicator), receivers)
            finally:  # A rank that still counted as waiting would hide a later hang of its group.
                over = pb.RankWaiting(attempt=attempt, sends_state=True, over=True)
                self._report(pb.RankFrame(waiting=over))

        self._take_part(quorum.quorum_id, head.step, send)

    def _wait_for_link(self, quorum_id: int) -> Link:
        """Wait for the quorum's communicator. The build has a deadline. Raises CommunicatorError."""
        while True:
            mark = self._mailbox.mark_turn()
            if not self._communicators.is_building(quorum_id):
                break
            self._mailbox.wait_turn(mark, _POLL_MS)
        communicator = self._communicators.current(quorum_id)
        if communicator is None:
            raise CommunicatorError("its quorum has ended")
        return self._system.state_link(communicator)

    def _take_part(self, quorum_id: int, step: int, part: Callable[[], None]) -> None:
        """Run ``part``. Then release the communicator for reductions, or report the failure, which ends the quorum."""
        try:
            part()
        except Exception as error:  # noqa: BLE001 - Report even a GPU OOM, or other groups wait.
            text = str(error) if isinstance(error, StateError | CommunicatorError) else repr(error)
            reason = f"the state of step {step} could not be carried over the communicator: {text}"
            logger.warning("%s", reason)
            peer_rank = error.peer_rank if isinstance(error, CommunicatorError) else None
            self._report(done(pb.Attempt(quorum_id=quorum_id, step=step + 1), reason, peer_rank))
            # The communicator keeps its error, whose frames would keep the memory that was allocated for the state.
            traceback.clear_frames(error.__traceback__)
            error.__traceback__ = None
        else:
            with self._lock:
                self._ended_id = max(self._ended_id, quorum_id)
        self._mailbox.wake()

    def _is_alive(self, quorum_id: int) -> bool:
        """Return True if the quorum's communicator is being built or works."""
        # In this order, a build that ends between the two questions is not missed.
        return (
            self._communicators.is_building(quorum_id) or self._communicators.current(quorum_id) is not None
        )
