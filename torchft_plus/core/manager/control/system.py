"""The ports of a rank: its clock, its threads, the network and process exit.

The control thread and the step loop reach the operating system only through a ``System`` and the running event loop. The
simulator replaces both, so it can run this code unchanged.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NoReturn

from lighthouse.client import Dialer
from lighthouse.common import exit_status
from lighthouse.common.events import EventLog
from lighthouse.common.queued_logging import say, vital_thread
from torchft_plus.core.communicators.base import StateLink
from torchft_plus.core.manager import surviving_rank
from torchft_plus.core.manager.control import handshake
from torchft_plus.core.process import own_stacks
from torchft_plus.core.state.donor.send import send_state
from torchft_plus.core.state.joiner.fetch import fetch_state
from torchft_plus.core.state.joiner.receive import receive_state


class System:
    """The real operating system."""

    now_s = staticmethod(time.monotonic)
    condition = threading.Condition
    event = threading.Event
    listen = handshake.FrameServer
    connect = staticmethod(handshake.connect)
    dialer = Dialer
    fetch_state = staticmethod(fetch_state)
    receive_state = staticmethod(receive_state)
    send_state = staticmethod(send_state)
    state_link = StateLink
    outlives_group = staticmethod(surviving_rank.outlives_group)

    def spawn(self, name: str, target: Callable[[], None]) -> threading.Thread:
        """Start a thread, which the caller has to join."""
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run an event loop on the calling thread until ``main`` has ended."""
        with vital_thread():
            asyncio.run(main)

    def dump_stacks(self) -> None:
        """Write the stack of every other thread to standard error. Does not block."""
        say(own_stacks.all_threads_text())

    def report_overdue(self, events: EventLog, step: int) -> None:
        """Log where the training thread is, since the step after ``step`` is overdue. Does not block."""
        self.spawn("overdue", partial(own_stacks.report_overdue, events, step))

    def exit(self, message: str, status: int) -> NoReturn:
        """End the process at once, whatever its threads are doing."""
        exit_status.end_now(message, status)


SYSTEM = System()
