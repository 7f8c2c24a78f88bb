"""``bench lighthouse``: the resource use and latency of a Lighthouse with up to thousands of replica groups.

Members are light clients in one process (``light_members``); torchft's Lighthouse gets members that use torchft's own
client (``torchft_members``). In both, all members request a quorum at once, and the round ends when all have it.
"""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from dataclasses import asdict, dataclass, field
from statistics import mean
from typing import Any

from benchmarks.harness.bench import Result, Table, option
from benchmarks.harness.children import ChildFailed, wait_until
from benchmarks.harness.figures import quantile
from benchmarks.harness.machine import OtherLoad, process_s
from benchmarks.harness.report import counted, progress
from benchmarks.harness.stage import Stage
from benchmarks.lighthouse.tap import LighthouseTap
from benchmarks.lighthouse.watchers import watching
from benchmarks.overhead.bench import PLUS, Pair
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.launch.host.ports import PortPicker

TORCHFT_GROUPS = (16, 128, 512)
"""Its client needs two threads and connections per member."""
STEPS = 2000
WATCHERS = 20
MOST_BATCHES_PER_S = 20
"""Twice the rate of two members that each send one batch of events every 0.2 s."""
COMMAND_DEADLINE_S = 400.0
TORCHFT_LOSSES = 3
"""Each always takes its 5 s heartbeat timeout."""


@dataclass(slots=True)
class Load:
    """The results for one group count on one system. CPU time is in core-seconds."""

    system: str
    groups: int
    connect_ms: float = 0.0
    connect_cpu_s: float = 0.0
    rest_share: float = 0.0
    """Idle server CPU, as a fraction of a core."""
    rest_client_share: float = 0.0
    round_ms: list[float] = field(default_factory=list[float])
    round_cpu_s: float = 0.0
    """Server CPU per round."""
    round_client_cpu_s: float = 0.0
    reported_ms: list[float] = field(default_factory=list[float])
    broken_ms: list[float] = field(default_factory=list[float])
    join_ms: list[float] = field(default_factory=list[float])
    other_load_cores: float = 0.0
    watched_round_ms: list[float] = field(default_factory=list[float])
    """The same rounds, while ``WATCHERS`` read the page."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--groups", [16, 128, 512, 1024, 4096], "numbers of groups")
    option(parser, "--rest", 20.0, "seconds to measure a Lighthouse without quorum changes")
    option(parser, "--rounds", 100, "number of rounds, for up to 128 groups")
    option(parser, "--losses", 100, "number of losses of each kind, for up to 128 groups")


def measure(options: Namespace) -> Result:
    sizes = {
        "torchft_plus": options.groups,
        "torchft": [n for n in TORCHFT_GROUPS if n <= max(options.groups)],
    }
    loads: list[Result] = []
    for system, groups in counted(((one, n) for one in options.systems for n in sizes[one]), "row"):
        with Stage(options, str(groups), system) as stage:
            loads.append(asdict(_measure_load(stage, groups, options)))
        progress(*_round(loads[-1]))
    steps = _measure_steps(options) if "torchft_plus" in options.systems else None
    return {"loads": loads, "steps": steps, "rest_s": options.rest}


def _measure_load(stage: Stage, groups: int, options: Namespace) -> Load:
    page_port = PortPicker().pick()
    # Like torchft's members, our light ones and the watchers have no token.
    flags = [f"--http-bind=127.0.0.1:{page_port}", "--insecure"] if stage.is_ours else []
    server, address = stage.lighthouse(max(1, groups // 2), groups, *flags)
    members = stage.worker("members", f"lighthouse.{'light' if stage.is_ours else 'torchft'}_members")
    members.send(address=address, count=groups, seed=options.seed)

    def do(name: str, **arguments: Any) -> dict[str, float]:
        before_s = process_s(server.process.pid)
        members.send(do=name, **arguments)
        return members.receive(COMMAND_DEADLINE_S) | {"server_s": process_s(server.process.pid) - before_s}

    others = OtherLoad([server.process.pid, members.process.pid])
    connect, rest = do("connect"), do("rest", seconds=options.rest)
    load = Load(stage.system, groups, connect["ms"], connect["server_s"])
    load.rest_share, load.rest_client_share = rest["server_s"] / options.rest, rest["cpu_s"] / options.rest
    rounds = [do("round") for _ in range(_repetitions(options.rounds, groups))]
    load.round_ms = [one["ms"] for one in rounds]
    load.round_cpu_s = mean(one["server_s"] for one in rounds)
    load.round_client_cpu_s = mean(one["cpu_s"] for one in rounds)
    if stage.is_ours:
        with watching(page_port, WATCHERS) as read:
            wait_until(lambda: min(read) > 0, "an answer to each watcher", [server])
            load.watched_round_ms = [do("round")["ms"] for _ in rounds]
    for _ in range(_repetitions(options.losses, groups) if stage.is_ours else TORCHFT_LOSSES):
        if stage.is_ours:
            answer = do("loss", reported=True)
            load.reported_ms.append(answer["ms"])
            load.join_ms.append(answer["join_ms"])
        load.broken_ms.append(do("loss", reported=False)["ms"])
    load.other_load_cores = others.cores()
    return load


def _repetitions(wanted: int, groups: int) -> int:
    """The requested count up to 128 groups; fewer above that, where each takes longer."""
    return max(5, min(wanted, wanted * 128 // groups))


def _measure_steps(options: Namespace) -> Result:
    """Measure the Lighthouse traffic of two real Managers in training."""
    with Stage(options, "steps") as stage:
        tap = LighthouseTap(stage.lighthouse(2, 2)[1])
        stage.callback(tap.close)
        pair = Pair(stage, "model16", PLUS, {PLUS: tap.address})
        pair.run_block(PLUS, 4)
        before = tap.counts()
        if not all(before):
            raise ChildFailed(
                "the Managers train without connecting through the tap, so nothing would be counted"
            )
        wall_ms = pair.run_block(PLUS, STEPS)["wall_ms"]
        up, down = (dict(after - was) for after, was in zip(tap.counts(), before, strict=True))
    return {"steps": STEPS, "wall_s": wall_ms * STEPS / 1000, "up": up, "down": down}


def tables(result: Result) -> list[Table]:
    loads = result["loads"]
    rest = ["Lighthouse", "groups", "connect all, s", "CPU s", "idle, % of a core", "client, %"]
    rounds = ["Lighthouse", "groups", "round ms, median", "p99", "rounds", "server CPU ms", "client CPU ms"]
    rounds += [f"with {WATCHERS} dashboards, median", "p99"]
    losses = ["Lighthouse", "groups", "exit reported: ms, median", "p99", "not reported: ms, median"]
    losses += ["p99", "deaths of each kind", "join ms, median"]
    load = max((one["other_load_cores"] for one in loads), default=0.0)
    out = [
        (f"Idle (other processes used up to {load:.2f} cores)", rest, [_rest(x) for x in loads]),
        (
            "A quorum round: all groups ask at once, until all have the quorum",
            rounds,
            [_round(x) for x in loads],
        ),
        ("From a member's death until all others have the next quorum", losses, [_loss(x) for x in loads]),
    ]
    steps = result["steps"]
    if steps is not None:
        title = f"Messages from (up) and to (down) two Managers during {steps['steps']} steps ({steps['wall_s']:.1f} s)"
        lines = [[way, _counts(steps[way])] for way in ("up", "down")]
        out.append((title, ["direction", "messages"], lines))
    return out


def _rest(load: dict[str, Any]) -> list[str]:
    cells = [load["system"], str(load["groups"]), f"{load['connect_ms'] / 1000:.2f}"]
    cells += [f"{load['connect_cpu_s']:.2f}"]
    return cells + [f"{100 * load[key]:.1f}" for key in ("rest_share", "rest_client_share")]


def _round(load: dict[str, Any]) -> list[str]:
    cells = [load["system"], str(load["groups"]), *_median_p99(load["round_ms"]), str(len(load["round_ms"]))]
    cells += [f"{1000 * load[key]:.1f}" for key in ("round_cpu_s", "round_client_cpu_s")]
    return [*cells, *_median_p99(load.get("watched_round_ms", []))]


def _loss(load: dict[str, Any]) -> list[str]:
    cells = [load["system"], str(load["groups"])]
    cells += [*_median_p99(load["reported_ms"]), *_median_p99(load["broken_ms"]), str(len(load["broken_ms"]))]
    return [*cells, _median_p99(load["join_ms"])[0]]


def _median_p99(values: list[float]) -> tuple[str, str]:
    if not values:
        return "-", "-"
    return f"{quantile(values, 0.5):.1f}", f"{quantile(values, 0.99):.1f}"


def _counts(counts: dict[str, int]) -> str:
    return ", ".join(f"{kind} {count}" for kind, count in sorted(counts.items())) or "nothing"


def failures(result: Result) -> list[str]:
    """A running quorum may send the Lighthouse heartbeats and event batches, on a timer and never per step (P8)."""
    if (steps := result["steps"]) is None:
        return []
    said = {*steps["up"], *steps["down"]} - {"heartbeat"}
    if steps["up"].get("events", 0) <= MOST_BATCHES_PER_S * steps["wall_s"]:
        said.discard("events")
    return (
        [f"a running quorum exchanged more than its clock explains: {', '.join(sorted(said))}"]
        if said
        else []
    )


NOTES = [
    f"idle: every member sends a heartbeat at the default interval, {Timeouts().heartbeat_interval_ms} ms (torchft: "
    "100 ms). Each of ours carries a new step, phase and counter.",
    "Our members run in one process, with one connection each and a minimal HTTP/2 client. Of the Lighthouse's messages, "
    "they parse only the first copy of each quorum.",
    "torchft's members use its LighthouseClient, with two connections and threads each. Its round time includes the cost "
    "of this Python client (client CPU), but its server CPU does not.",
    "loss, exit reported: the stream breaks, and a launcher's report follows immediately. not reported: includes "
    "reconnect_grace (100 ms). torchft: the heartbeats stop, which is its only way to detect a loss.",
    "join: from the replacement's connection until all members have the quorum that includes it. All members request the "
    "quorum at once.",
    "With fewer than 100 values, the p99 is close to the maximum.",
    "The server and the members share the machine's cores, so with thousands of groups, rounds and losses measure both.",
]
