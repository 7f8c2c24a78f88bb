"""Real trainers and Lighthouses of the earlier releases beside today's."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
from cluster import ROOT, Cluster, end, until
from support.forks import TORCH, Forked
from support.releases import RELEASES, checkout

from lighthouse.calls import LighthouseRefused, fetch_status, give_order
from lighthouse.common.addresses import parse_address
from lighthouse.common.security import WRONG_TOKEN, Security
from lighthouse.common.versions import PROTOCOL
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo
from torchft_plus.core.manager.control import handshake
from torchft_plus.core.manager.control.frame_connection import FrameConnection, PeerRefused

pytestmark = pytest.mark.e2e

TODAY = "0.8.0"
COMMITS = {"0.2.0": "a05e62d"}
TOKEN = Security("a-token-for-both-releases")


def sources(release):
    return ROOT if release == TODAY else checkout(COMMITS.get(release, release))


class MixedCluster(Cluster):
    def start_lighthouse(self, release=TODAY, store="store"):
        flags = [f"--bind=127.0.0.1:{self.port}", "--expected_replicas=2", f"--store={self.folder}/{store}"]
        heard = len(self.lighthouse_events("listening"))
        with (self.folder / "lighthouse.log").open("ab") as log:
            self.lighthouse = subprocess.Popen(
                [sys.executable, "-m", "lighthouse", *flags],
                env=self.environment(PYTHONPATH=str(sources(release))),
                cwd=self.folder,
                stdout=log,
                stderr=log,
            )
        until(lambda: len(self.lighthouse_events("listening")) > heard, 60, "no Lighthouse", self)

    def _start_rank(self, replica, environment, log):
        return Forked(self.words(), environment, log, preload=TORCH)

    def train(self, release, *groups):
        for group in groups:
            self.start(group, release=sources(release))
        self.go_on(*groups)

    def go_on(self, *groups):
        """Wait until each group has contributed to three more steps."""

        def count(group):
            return sum(event["contributed"] for event in self.events(group, "commit"))

        for group, before in [(group, count(group)) for group in groups]:
            until(lambda g=group, n=before: count(g) >= n + 3, 60, f"{group} does not train", self)

    def assert_refused(self, name, release, *names, status=2, security=None):
        quorums = [len(self.events(group, "quorum")) for group in "ab"], self.lighthouse_events("revoke")
        self.start(name, release=sources(release), security=security)
        assert self.wait(name) == status
        log = (self.folder / f"{name}.0.log").read_text()
        assert any(all(one in line for one in names) for line in log.splitlines()) and WRONG_TOKEN not in log
        assert quorums == (
            [len(self.events(group, "quorum")) for group in "ab"],
            self.lighthouse_events("revoke"),
        )


@pytest.fixture
def cluster(tmp_path):
    cluster = MixedCluster(tmp_path, script=Path(__file__).with_name("release_trainer.py"))
    yield cluster
    cluster.close()
    print(cluster.logs())


@pytest.mark.parametrize(
    ("release", "security"),
    [
        pytest.param("5e2441e", Security(), marks=pytest.mark.long),
        pytest.param("bf1a26e", TOKEN, marks=pytest.mark.long),
        ("0.2.0", TOKEN),
    ],
)
def test_a_job_is_upgraded_lighthouse_first(cluster, release, security):
    cluster.security = security
    cluster.start_lighthouse(release)
    cluster.train(release, "a", "b")
    cluster.assert_refused("early", TODAY, TODAY, release)

    cluster.lighthouse.terminate()
    cluster.lighthouse.wait(20)
    cluster.start_lighthouse()
    until(
        lambda: len(cluster.lighthouse_events("connected")) >= 4, 30, "the groups did not reconnect", cluster
    )
    cluster.assert_refused("new", TODAY, TODAY, release)
    if not security.token:  # Once it has been answered, an old trainer has no way to exit with status 2.
        [other] = set(RELEASES) - {release}
        cluster.assert_refused("other", other, *RELEASES, status=1)
    cluster.go_on("a", "b")
    assert len(cluster.events("a", "quorum")) == 1 and len(cluster.lighthouse_events("connected")) == 4

    cluster.kill("b")
    cluster.go_on("a")
    cluster.train(release, "b")
    assert not cluster.events("a", "refused")
    cluster.assert_digests_equal(["a", "b"], at_least=5)
    address = f"127.0.0.1:{cluster.port}"
    if release == "5e2441e":
        with pytest.raises(ValueError, match="SIGTERM"):
            give_order(address, "", "stop", "")
        for group in "ab":
            cluster.signal(group, signal.SIGTERM)
    else:
        give_order(address, "", "stop", "", security=security)
    assert [cluster.wait(group) for group in "ab"] == [0, 0]

    cluster.train(TODAY, "a", "b")
    cluster.assert_refused("late", release, TODAY, "0.1.0" if release in RELEASES else release)
    end(cluster, ["a", "b"])


def test_the_first_release_with_the_right_token_is_told_its_version(cluster):
    cluster.security = TOKEN
    cluster.start_lighthouse()
    cluster.assert_refused("old", "5e2441e", TODAY, "5e2441e")
    cluster.kill_lighthouse()
    cluster.start_lighthouse("5e2441e", store="older-store")
    cluster.assert_refused("new", TODAY, TODAY, "5e2441e")
    with pytest.raises(LighthouseRefused, match=f"{TODAY}.*5e2441e"):
        fetch_status(f"127.0.0.1:{cluster.port}", security=TOKEN)


def test_a_manager_keeps_a_longer_timeout_at_a_default_lighthouse():
    with LighthouseServer("127.0.0.1:0", expected_replicas=1) as server:
        manager = Manager(ProcessGroupGloo(), lighthouse_addr=server.address(), timeout=timedelta(minutes=10))
        try:
            manager.start_step()
            manager.finish_step()
            assert manager.current_step() == 1
            assert manager._runtime.communicators._timeouts.current.timeout_ms == 600_000
        finally:
            manager.shutdown()


def test_trainers_of_different_protocols_name_both_in_their_handshake(monkeypatch, caplog):
    async def meet():
        def connection():
            return FrameConnection(bytes, print, print)

        server = handshake.FrameServer(connection, "127.0.0.1", TOKEN)
        reader, writer = await asyncio.open_connection(*parse_address(server.address))
        writer.write(b"\0\0\0\x0etorchft_plus/1")  # The greeting of bf1a26e.
        answer = await reader.read()
        writer.close()
        server.close()

        monkeypatch.setattr(handshake, "PROTOCOL", PROTOCOL + 1)
        async with await asyncio.start_server(
            lambda _, to: (to.write(answer), to.close()), "127.0.0.1"
        ) as older:
            with pytest.raises(PeerRefused, match=f"protocol {PROTOCOL} .* protocol {PROTOCOL + 1} "):
                await handshake.connect(connection(), f"127.0.0.1:{older.sockets[0].getsockname()[1]}", TOKEN)

    asyncio.run(asyncio.wait_for(meet(), 20))
    assert "bf1a26e" in caplog.text and TODAY in caplog.text and WRONG_TOKEN not in caplog.text
