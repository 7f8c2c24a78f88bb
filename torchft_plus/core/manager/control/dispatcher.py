"""Routes the leader's commands to the components of one rank. Runs in the control thread."""

from __future__ import annotations

from collections.abc import Callable

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.communicator_builder import CommunicatorBuilder
from torchft_plus.core.manager.control.mailbox import Mailbox
from torchft_plus.core.manager.protocol.control_blocks import to_head
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.pb import peer_pb2 as pb


class Dispatcher:
    """Delivers the leader's commands on one rank. Commands for the training thread go to its mailbox.

    ``on_overdue`` is called when the group is overdue (rule M20). ``on_handover`` is called with True when this group has
    replaced its predecessor, and with False when its successor has replaced it (rule M26). Neither may block.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        communicators: CommunicatorBuilder,
        server: StateServer,
        timeouts: SharedTimeouts,
        on_overdue: Callable[[pb.OverdueCommand], None],
        on_handover: Callable[[bool], None],
    ) -> None:
        self._mailbox = mailbox
        self._communicators = communicators
        self._server = server
        self._timeouts = timeouts
        self._on_overdue = on_overdue
        self._on_handover = on_handover

    def deliver(self, command: pb.Command) -> None:
        """Act on a command (control thread). Never blocks."""
        body = command.WhichOneof("body")
        if body == "configure":
            self._communicators.configure(command.configure)
            self._mailbox.put(command)
        elif body == "prepare":
            self._communicators.prepare(command.prepare)
        elif body == "abort":
            self._communicators.abort(command.abort.quorum_id, command.abort.reason)
            self._mailbox.wake()
        elif body == "rendezvous":
            self._communicators.received(command.rendezvous)
        elif body == "link_test":
            self._communicators.link_tester.start(command.link_test)
        elif body == "end_link_test":
            self._communicators.link_tester.end()
        elif body == "test_value":
            self._communicators.link_tester.received(command.test_value)
        elif body == "renew":
            if (communicator := self._communicators.current()) is not None:
                communicator.renew_deadline()
        elif body == "save":
            self._note_save(command.save)
        elif body == "overdue":
            self._on_overdue(command.overdue)
        elif body == "take_over":
            self._on_handover(True)
        elif body == "left":
            if command.left.succeeded:
                self._on_handover(False)
            # A leader that exits repeats this command, without the reasons.
            if self._mailbox.left is None:
                self._mailbox.left = command.left
            self._mailbox.put(command)
        elif body == "rank_finished":
            if self._mailbox.finished_rank is None:
                self._mailbox.finished_rank = command.rank_finished.group_rank
                self._mailbox.wake()
        elif body == "timeout":
            sent = command.timeout
            timeouts = Timeouts(sent.timeout_ms, sent.outage_limit_ms, sent.heartbeat_override_ms or None)
            self._timeouts.current = timeouts
            self._server.stall_ms = timeouts.transfer_stall_ms
        elif body == "pin":
            head = to_head(command.pin.head)
            if command.pin.on:
                self._server.pin(head, command.pin.readers)
            else:
                self._server.unpin(head)
            self._mailbox.wake()  # a training thread that waits in a step may serve the pinned head at once
        else:
            self._mailbox.put(command)

    def _note_save(self, save: pb.SaveCommand) -> None:
        """Record that the run is being stopped, and why."""
        if self._mailbox.left is not None:
            return  # A faster rank may have acted already, and the others must do the same.
        # No scheduler may repeat a run that an operator has stopped.
        if not self._mailbox.save_is_wanted:
            self._mailbox.failure = save.failure
            self._mailbox.failure_status = save.status
            self._mailbox.trained_difference = save.trained
        self._mailbox.save_is_wanted = True
