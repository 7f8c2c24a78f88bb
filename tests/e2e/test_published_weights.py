"""Readers of published weights follow real learners through failures on both sides."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import attacker
import grpc
import pytest
from cluster import Cluster, Event, MakeCluster, until
from run_security import TOKEN

from lighthouse.calls import fetch_status
from lighthouse.common.addresses import parse_address
from lighthouse.common.security import Security
from lighthouse.page.access import page_token
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import SERVICE, Login, open_channel

pytestmark = pytest.mark.e2e
SCRIPT = Path(__file__).with_name("weights_process.py")
RUN = Security(TOKEN)
READ_ONLY = RUN.read_only()
OTHER_PYTHON = os.environ.get("TORCHFT_PYTHON")
"""scripts/test names the environment with the oldest torch."""


def notes(cluster: Cluster, name: str, kind: str) -> list[Event]:
    return cluster.read(f"{name}.notes", kind)


def take_more(cluster: Cluster, *readers: str, count: int = 2) -> None:
    wanted = {name: len(notes(cluster, name, "took")) + count for name in readers}
    for name in readers:
        until(
            lambda name=name: len(notes(cluster, name, "took")) >= wanted[name],
            240,
            f"{name} is stuck",
            cluster,
        )


def fail_in_a_transfer(cluster: Cluster, name: str, number: signal.Signals) -> None:
    order = cluster.events_folder / f"{name}.signal"
    order.with_suffix(".new").write_text(str(number.value))
    order.with_suffix(".new").rename(order)
    until(lambda: bool(notes(cluster, name, "failing")), 60, f"{name} is in no transfer", cluster)
    order.unlink()


def assert_versions_are_whole(cluster: Cluster, *readers: str, digests: bool = True) -> None:
    taken = {name: notes(cluster, name, "took") for name in readers}

    def logged(kind: str, field: str) -> set[tuple[object, ...]]:
        return {(*one["order"], one[field]) for name in "ab" for one in notes(cluster, name, kind)}

    for kind, field in (("state", "hash"), ("published", "digest"))[: 1 + digests]:
        held = {(*one["order"], one[field]) for versions in taken.values() for one in versions}
        until(lambda: held <= logged(kind, field), 60, f"a reader's {field} is no learner's", cluster)  # noqa: B023
    for versions in taken.values():
        orders = [tuple(one["order"]) for one in versions]
        assert orders == sorted(set(orders)) and len({one["hash"] for one in versions}) > 1


def test_readers_follow_through_failures_and_a_total_loss(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(script=SCRIPT, security=RUN, expected=2, timeout_ms=60_000)
    readers = [f"reader_{number}" for number in range(5)]
    for name in readers:
        cluster.start(name, security=READ_ONLY)
    for name in "ab":
        cluster.start(name)
    take_more(cluster, *readers)

    killed, frozen, *healthy = readers
    fail_in_a_transfer(cluster, killed, signal.SIGKILL)
    fail_in_a_transfer(cluster, frozen, signal.SIGSTOP)
    take_more(cluster, *healthy)
    fail_in_a_transfer(cluster, "b", signal.SIGKILL)
    cluster.wait("b")
    take_more(cluster, *healthy)
    cluster.start("b")
    restarted = len(notes(cluster, "b", "published"))
    until(lambda: len(notes(cluster, "b", "published")) > restarted, 60, "b does not publish again", cluster)
    cluster.signal(frozen, signal.SIGCONT)
    take_more(cluster, frozen)

    cluster.kill_lighthouse()
    cluster.until_step("a", cluster.step("a") + 4)
    cluster.start_lighthouse()
    take_more(cluster, frozen, *healthy)
    cluster.assert_no_step_lost("a")
    assert_versions_are_whole(cluster, *readers)

    before = notes(cluster, healthy[0], "took")[-1]["order"]
    for name in "ab":
        cluster.kill(name)
    for name in "ab":
        cluster.start(name, pause_at=4)

    def followed(name: str) -> bool:
        quorum_id, step = notes(cluster, name, "took")[-1]["order"]
        return quorum_id > before[0] and step == 4 < before[1]

    until(lambda: all(map(followed, healthy)), 60, "the readers did not follow the new quorum", cluster)
    held = {notes(cluster, name, "took")[-1]["hash"] for name in healthy}

    def known() -> set[str]:
        """A learner notes its state only after it has published."""
        states = [one for name in "ab" for one in notes(cluster, name, "state")]
        return {one["hash"] for one in states if one["order"][0] > before[0]}

    until(lambda: held <= known(), 60, "a reader's weights are no learner's", cluster)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_reader_with_the_read_only_token_gets_whole_tensors_from_fsdp2(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(script=SCRIPT, security=RUN, expected=2, timeout_ms=60_000)
    environment = cluster.environment(
        TORCHFT_LIGHTHOUSE=f"127.0.0.1:{cluster.port}", REPLICA_ID="reader_other", **READ_ONLY.environment()
    )
    with (cluster.folder / "reader_other.log").open("ab") as log:
        command = [OTHER_PYTHON or sys.executable, SCRIPT]
        cluster.processes["reader_other"] = [
            subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        ]
    for name in "ab":
        cluster.start(name, ranks=2)
    cluster.start("reader_stream", security=READ_ONLY, stream=1)
    cluster.start("reader_stranger", security=Security("another-token-for-tests"))
    take_more(cluster, "reader_other", "reader_stream")
    assert_versions_are_whole(cluster, "reader_other", "reader_stream", digests=False)
    assert cluster.wait("reader_stranger") and not notes(cluster, "reader_stranger", "took")
    assert "LighthouseRefused" in (cluster.folder / "reader_stranger.0.log").read_text()
    assert_the_read_only_token_opens_nothing_else(cluster)


def assert_the_read_only_token_opens_nothing_else(cluster: Cluster) -> None:
    address, report = f"127.0.0.1:{cluster.port}", attacker.Report()
    methods = {one.name for one in pb.DESCRIPTOR.services_by_name["Lighthouse"].methods} - {
        "Challenge",
        "Weights",
    }
    paths = [f"/{SERVICE}/{name}" for name in methods]
    with open_channel(address, READ_ONLY) as channel:
        for path in (*paths, "/torchft.LighthouseService/Quorum", "/torchft.LighthouseService/Heartbeat"):
            call = channel.stream_stream(path)(iter([b""]), 60, Login(channel, READ_ONLY, 60).metadata)
            assert call.code() is grpc.StatusCode.UNAUTHENTICATED, path

    status = fetch_status(address, security=RUN, timeout_s=60)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for token in (READ_ONLY.token, page_token(READ_ONLY, write=False), page_token(READ_ONLY, write=True)):
        for route, body in (
            ("api/report", None),
            ("api/events", None),
            ("metrics", None),
            ("api/action", b"{}"),
        ):
            headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
            with pytest.raises(urllib.error.HTTPError, match="401"):
                opener.open(
                    urllib.request.Request(f"http://127.0.0.1:{status.http_port}/{route}", body, headers)
                )

    leader = parse_address(status.jobs[0].quorum.members[0].address)[1]
    state = parse_address(notes(cluster, "a", "ports")[0]["state"])[1]
    assert not any(attacker.try_frames(leader, READ_ONLY.token, report))
    assert not any(attacker.try_http(state, READ_ONLY.token, report))
    # The same attempts succeed with the run's token.
    assert any(attacker.try_frames(leader, TOKEN, report)) and any(attacker.try_http(state, TOKEN, report))
    assert any(attacker.try_grpc(cluster.port, TOKEN, report))
