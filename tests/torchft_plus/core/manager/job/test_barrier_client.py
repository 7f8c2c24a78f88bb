"""A group's wait for the barrier service of a Lighthouse process that is paused or dead."""

import signal
import subprocess
import sys
import threading

import pytest

from torchft_plus.core.manager.job.peers.barrier_client import BarrierClient
from torchft_plus.core.manager.settings import Settings

SERVE = """
from lighthouse.server.threaded import LighthouseServer
with LighthouseServer(bind="127.0.0.1:0") as lighthouse:
    print(lighthouse.address(), flush=True)
    input()
"""


@pytest.mark.variants(long=1)
@pytest.mark.long
@pytest.mark.parametrize(("connected", "pause_s"), [(True, 8), (False, 45)])
def test_a_paused_lighthouse_is_awaited_and_a_dead_one_is_not(connected, pause_s):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", SERVE], **pipes) as lighthouse:
        address = lighthouse.stdout.readline().strip()
        link = BarrierClient(
            Settings.resolve(
                min_replica_size=1,
                lighthouse_address=address,
                replica_id="a",
                group_rank=0,
                group_world_size=1,
            )
        )
        try:
            assert not connected or link.ask(60) is not None
            lighthouse.send_signal(signal.SIGSTOP)
            threading.Timer(pause_s, lighthouse.send_signal, [signal.SIGCONT]).start()
            assert link.ask(3, silence_s=3600) is not None
            lighthouse.kill()
            lighthouse.wait()
            assert link.ask(3, silence_s=3600) is None
        finally:
            lighthouse.kill()
            link.close()
