"""Real processes on separate hosts: what a cut, broken, lossy or slow network may cost each group."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest
from cluster import Cluster, started, until
from netns import Network, why_impossible

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(180)]
GROUPS = ["replica_0", "replica_1", "replica_2"]
LIGHTHOUSE = "lighthouse"
TIMEOUT_MS = 24_000
HEARTBEAT_S = TIMEOUT_MS / 12 / 1000


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    if reason := why_impossible():
        pytest.skip(reason)
    network = Network([LIGHTHOUSE, *GROUPS])
    yield network
    network.close()


@pytest.fixture(scope="module")
def clusters(network: Network) -> Iterator[list[Cluster]]:
    """The clusters of this module; the last one may be in use. (Its processes end before the network does.)"""
    made: list[Cluster] = []
    yield made
    for cluster in made:
        cluster.close()


@pytest.fixture
def cluster(
    network: Network,
    clusters: list[Cluster],
    tmp_path_factory: pytest.TempPathFactory,
    request: pytest.FixtureRequest,
) -> Iterator[Cluster]:
    """Three groups and the Lighthouse, each on its own host, in sync and training together.

    The cluster is reused from the previous test if that passed, because starting it takes longer than most tests.
    """

    def make(**options: object) -> Cluster:
        cluster = Cluster(tmp_path_factory.mktemp("network"), **options)  # type: ignore[arg-type]
        clusters.append(cluster)
        cluster.start_lighthouse()
        return cluster

    if not clusters or clusters[-1].lighthouse is None:
        started(make, GROUPS, network=network, timeout_ms=TIMEOUT_MS, state_mb=8, step_ms=50)
    cluster = clusters[-1]
    failures = request.session.testsfailed
    yield cluster
    network.heal()
    if request.session.testsfailed > failures:
        print(cluster.logs())
        cluster.close()
        cluster.lighthouse = None  # Marks the cluster as not reusable.


def others(group: str) -> list[str]:
    return [other for other in GROUPS if other != group]


def advance(cluster: Cluster, groups: list[str], steps: int, timeout_s: float = 60) -> None:
    """Wait until each of ``groups`` has committed ``steps`` more steps."""
    goals = {group: cluster.step(group) + steps for group in groups}
    for group, goal in goals.items():
        cluster.until_step(group, goal, timeout_s)


def assert_all_is_well(cluster: Cluster, since: float, survivors: list[str]) -> None:
    """Check that all train together again without a restart, ``survivors`` lost no step, and no digest ever differed."""
    goal = max(cluster.step(group) for group in GROUPS) + 5
    for group in GROUPS:
        cluster.until_step(group, goal)
        assert cluster.processes[group][0].poll() is None, f"{group} has died\n{cluster.logs()}"
    members = {group: cluster.events(group, "quorum")[-1]["members"] for group in GROUPS}
    assert all(sorted(those) == GROUPS for those in members.values()), members
    for survivor in survivors:
        cluster.assert_no_step_lost(survivor, since)
    cluster.assert_digests_equal(GROUPS, at_least=5)


def test_a_group_cut_off_from_everything_is_evicted_and_rejoins(cluster: Cluster, network: Network) -> None:
    """It commits nothing meanwhile, and is in sync again after the link is restored."""
    victim, survivors = "replica_1", others("replica_1")
    network.unplug(victim)
    cut = time.time()
    advance(cluster, survivors, 3)
    stranded = cluster.step(victim)
    advance(cluster, survivors, 20)
    assert cluster.step(victim) == stranded, "it goes on alone"
    network.heal()
    cluster.until_event(victim, "in_sync", after=cut)
    assert_all_is_well(cluster, cut, survivors)


@pytest.mark.long
def test_a_group_cut_off_from_its_peers_but_not_from_the_lighthouse_is_evicted(
    cluster: Cluster, network: Network
) -> None:
    """The Lighthouse still gets its heartbeats, so only its peers notice, after the heartbeat limit.

    Two more quorums with it fail to build, and then the blame identifies it for eviction.
    """
    victim = cluster.events("replica_0", "quorum")[-1]["members"][0]
    survivors = others(victim)
    network.cut(victim, survivors)
    cut = time.time()
    advance(cluster, survivors, 10)
    texts = [event["text"] for event in cluster.lighthouse_events("announce") if event["time"] > cut]
    assert any(f"{victim} is evicted" in text for text in texts), texts
    network.heal()
    cluster.until_event(victim, "in_sync", after=cut)
    assert_all_is_well(cluster, cut, survivors)


@pytest.mark.long
def test_a_group_cut_off_from_the_lighthouse_but_not_from_its_peers_is_evicted(
    cluster: Cluster, network: Network
) -> None:
    """The Lighthouse cannot know that the group is alive. The eviction costs the other groups no step."""
    victim, survivors = "replica_0", others("replica_0")
    cut = time.time()  # The survivors may have their next quorum before the call returns.
    network.cut(victim, [LIGHTHOUSE])
    for survivor in survivors:
        cluster.until_event(survivor, "quorum", after=cut)
    advance(cluster, survivors, 10)
    for survivor in survivors:
        # Until the eviction, the three groups go on without the Lighthouse.
        commits = [one for one in cluster.events(survivor, "commit") if one["time"] > cut]
        assert sum(one["contributors"] == 3 for one in commits) >= 3
    network.heal()
    cluster.until_event(victim, "in_sync", after=cut)
    assert_all_is_well(cluster, cut, survivors)


@pytest.mark.long
def test_training_continues_while_all_groups_are_cut_off_from_the_lighthouse(
    cluster: Cluster, network: Network
) -> None:
    """Training does not pause, and the Lighthouse's return causes no round and no lost step (P3, P7)."""
    quorum_ids = {group: cluster.events(group, "quorum")[-1]["quorum_id"] for group in GROUPS}
    network.unplug(LIGHTHOUSE)
    cut = time.time()
    advance(cluster, GROUPS, 20)
    until(lambda: time.time() > cut + 2 * HEARTBEAT_S, 30, "the clock did not advance")
    advance(cluster, GROUPS, 10)
    network.heal()
    healed = time.time()

    def back() -> int:
        """Some reconnect before ``heal`` has returned."""
        return len({e["replica_id"] for e in cluster.lighthouse_events("connected") if e["time"] > cut})

    until(lambda: back() == len(GROUPS), 60, "not all came back", cluster)
    until(lambda: time.time() > healed + 5, 10, "the clock did not advance")  # longer than any grace
    advance(cluster, GROUPS, 20)
    assert_all_is_well(cluster, cut, GROUPS)
    assert {group: cluster.events(group, "quorum")[-1]["quorum_id"] for group in GROUPS} == quorum_ids


def test_connection_resets_need_no_restart(cluster: Cluster, network: Network) -> None:
    """All connections of one group are reset, including the one to the Lighthouse."""
    victim = "replica_1"
    reset = time.time()  # The survivors may have their next quorum before the last rule is set.
    network.reset(victim, [LIGHTHOUSE, *others(victim)])
    for survivor in others(victim):
        cluster.until_event(survivor, "quorum", after=reset)
    network.heal()
    advance(cluster, others(victim), 5)
    cluster.until_event(victim, "quorum", after=reset)
    advance(cluster, GROUPS, 5)
    assert_all_is_well(cluster, reset, others(victim))


@pytest.mark.long
def test_training_stays_correct_with_thirty_percent_packet_loss(cluster: Cluster, network: Network) -> None:
    """Training is slow and the group may be evicted at times, but the results stay equal."""
    victim = "replica_1"
    lossy = time.time()
    network.lose(victim, 0.3)
    advance(cluster, others(victim), 20, 90)
    network.heal()
    advance(cluster, GROUPS, 5, 60)
    assert_all_is_well(cluster, lossy, others(victim))


@pytest.mark.long
def test_a_joiner_behind_a_slow_link_does_not_stall_the_others(cluster: Cluster, network: Network) -> None:
    """8 MB at 1 MB/s: the others keep training during the download (P4)."""
    joiner, survivors = "replica_2", others("replica_2")
    when = cluster.kill(joiner)
    network.limit(joiner, 1_000_000)
    cluster.start(joiner)
    begin = cluster.until_event(joiner, "fetch_started", after=when)["time"]
    end = cluster.until_event(joiner, "fetched", after=begin)["time"]
    assert end - begin > 6, "the link is not slow"
    for survivor in survivors:
        steps = [event for event in cluster.events(survivor, "commit") if begin < event["time"] < end]
        assert len(steps) > 2 * (end - begin), f"{survivor}: {len(steps)} steps in {end - begin:.1f} s"
    cluster.until_event(joiner, "in_sync", after=begin)
    network.heal()
    assert_all_is_well(cluster, when, survivors)


@pytest.mark.long
def test_the_rendezvous_host_dies_while_a_quorum_is_built(cluster: Cluster) -> None:
    """The group that hosts the communicators' store is killed just as the others adopt a new quorum.

    This is done for a quorum that loses a member, and for one that readmits it.
    """
    first, survivor, last = cluster.events("replica_0", "quorum")[-1]["members"]
    quorum_id = cluster.events(survivor, "quorum")[-1]["quorum_id"]
    when = cluster.kill(last)
    assert kill_first_of_next_quorum(cluster, survivor, quorum_id) == first
    advance(cluster, [survivor], 5)
    cluster.assert_no_step_lost(survivor, when)
    for group in (first, last):
        cluster.start(group)
    for group in (first, last):
        cluster.until_event(group, "in_sync", after=when)
    advance(cluster, GROUPS, 3)

    first, *rest = cluster.events(survivor, "quorum")[-1]["members"]
    when = cluster.kill(rest[-1])
    advance(cluster, [first, rest[0]], 3)
    quorum_id = cluster.events(rest[0], "quorum")[-1]["quorum_id"]
    cluster.start(rest[-1])
    assert kill_first_of_next_quorum(cluster, rest[0], quorum_id) == first
    advance(cluster, [rest[0]], 5)
    cluster.start(first)
    for group in (first, rest[-1]):
        cluster.until_event(group, "in_sync", after=when)
    assert_all_is_well(cluster, when, [rest[0]])


def kill_first_of_next_quorum(cluster: Cluster, observer: str, quorum_id: int) -> str:
    """Kill the first member of the next quorum as soon as ``observer`` adopts it; return its name."""
    end = time.monotonic() + 90
    while time.monotonic() < end:
        quorum = cluster.events(observer, "quorum")[-1]
        if quorum["quorum_id"] > quorum_id:
            cluster.kill(quorum["members"][0])
            return quorum["members"][0]
    raise AssertionError(f"{observer} adopted no new quorum")
