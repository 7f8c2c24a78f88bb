"""Fault injection, either at random times or targeted at protocol events."""

from __future__ import annotations

from collections.abc import Callable

from simulator.cluster import Cluster
from simulator.fabric import LinkFault, Symptom
from simulator.group import Processes
from simulator.launcher import Launcher
from simulator.lighthouse_host import Disk
from simulator.network import LIGHTHOUSE_ADDRESS, Life
from simulator.pauses import Cause, Scope, pause
from simulator.trainer import HANG_PLACES, Trainer
from torchft_plus.pb import peer_pb2 as pb

PROFILES: dict[str, dict[str, int]] = {
    "crash": {"crash": 8, "rank_death": 2, "crash_between_effects": 6},
    "death": {"crash": 6, "rank_death": 1, "power_loss": 3, "lighthouse_crash": 2},
    "network": {"partition": 6, "one_way": 4, "break": 6, "isolate": 4, "no_lighthouse": 4, "crash": 2},
    "slow": {"slow_link": 8, "forget": 4, "flap": 4, "break": 2, "crash": 3},
    "pause": {"pause": 8, "freeze_rank": 4, "stall": 4, "hang": 2, "crash": 2, "lighthouse_pause": 2},
    "lighthouse": {
        "lighthouse_between_effects": 4,
        "lighthouse_crash": 6,
        "lighthouse_disk": 4,
        "lighthouse_store": 4,
        "lighthouse_second": 3,
        "lighthouse_pause": 3,
        "crash": 4,
        "no_lighthouse": 3,
    },
    "amnesia": {"lighthouse_disk": 6, "no_lighthouse": 4, "isolate": 3, "crash": 4, "break": 1},
    "store": {"store_fails": 8, "lighthouse_second": 3, "lighthouse_crash": 2, "crash": 6, "break": 2},
    "drift": {"deaf": 8, "crash": 6, "power_loss": 2, "lighthouse_pause": 1},
    "clock": {
        "clock_step": 6,
        "lighthouse_disk": 3,
        "lighthouse_second": 2,
        "lighthouse_pause": 2,
        "deaf": 5,
        "crash": 6,
        "power_loss": 2,
    },
    "members": {
        "start_over": 2,
        "leave": 5,
        "crash": 4,
        "power_loss": 2,
        "break": 2,
        "pause": 2,
        "abstain": 2,
    },
    "joiners": {"crash_between_effects": 6, "crash": 8, "power_loss": 2, "break": 2},
    "slow_joiners": {"crash": 8, "rank_death": 2, "crash_between_effects": 6},
    "transfer": {"crash": 5, "power_loss": 2, "isolate": 2, "pause": 2, "slow_link": 2, "leave": 1},
    "link": {"crash": 5, "power_loss": 1, "break": 2, "pause": 1, "lighthouse_crash": 1},
    "names": {"duplicate": 5, "crash": 5, "power_loss": 3, "lighthouse_pause": 6, "break": 1},
    "outage": {"deaf": 6, "crash": 6, "hibernate": 3, "partition": 1, "lighthouse_frozen": 2},
    "shown": {
        "crash": 8,
        "rank_death": 2,
        "power_loss": 1,
        "break": 3,
        "communicator": 6,
        "isolate": 1,
        "stall": 2,
        "hang": 1,
        "abstain": 3,
        "leave": 1,
    },
    "busy": {"save": 8, "validate": 4, "crash": 4, "leave": 2, "break": 1, "hang": 1, "lighthouse_crash": 1},
    "windows": {"crash": 6, "power_loss": 2, "break": 2, "isolate": 2, "pause": 2, "leave": 1},
    "flips": {"flip": 10, "crash": 3, "rank_death": 1, "break": 2, "pause": 2, "isolate": 1, "abstain": 1},
    "reports": {"false_exit": 6, "crash": 4, "isolate": 2, "no_lighthouse": 2, "lighthouse_crash": 2},
    "shards": {
        "crash": 5,
        "crash_between_effects": 3,
        "rank_death": 1,
        "isolate": 4,
        "no_lighthouse": 2,
        "pause": 4,
        "break": 3,
        "communicator": 2,
        "abstain": 3,
        "start_over": 1,
        "leave": 2,
        "save": 2,
        "miscompute": 2,
    },
    "survivors": {
        "rank_death": 8,
        "crash": 1,
        "freeze_rank": 2,
        "stall": 1,
        "pause": 1,
        "lighthouse_crash": 1,
    },
    "standbys": {
        "crash": 8,
        "rank_death": 2,
        "crash_between_effects": 2,
        "standby_fault": 6,
        "power_loss": 1,
        "leave": 1,
        "isolate": 1,
        "no_lighthouse": 2,
        "duplicate": 1,
        "lighthouse_crash": 2,
        "lighthouse_disk": 1,
    },
    "successors": {
        "migrate": 8,
        "fault_in_a_migration": 8,
        "crash": 2,
        "no_lighthouse": 1,
        "lighthouse_crash": 1,
    },
    "torchft": {
        "crash": 6,
        "power_loss": 2,
        "no_lighthouse": 3,
        "break": 3,
        "pause": 2,
        "slow_link": 2,
        "lighthouse_crash": 2,
        "lighthouse_between_effects": 1,
        "lighthouse_pause": 1,
        "lighthouse_store": 1,
        "store_fails": 1,
    },
    "hangs": {"hang_rank": 8, "hang_all": 1, "drain": 2, "drain_in_a_stall": 4, "hang_and_leave": 2},
    "hangs_and_more": {
        "hang_rank": 6,
        "hang_all": 1,
        "drain": 3,
        "drain_in_a_stall": 3,
        "hang_and_leave": 2,
        "stall": 4,
        "crash": 3,
        "pause": 2,
        "freeze_rank": 1,
        "save": 2,
        "no_lighthouse": 2,
        "break": 1,
        "lighthouse_crash": 2,
    },
    "waits": {"long_pause": 8, "pause_in_a_save": 2},
    "nics": {"dead_nic": 1},
    "fabric": {
        "dead_nic": 6,
        "broken_pair": 3,
        "broken_half": 4,
        "fabric_outage": 2,
        "crash": 4,
        "rank_death": 1,
        "power_loss": 1,
        "leave": 1,
        "pause": 1,
        "break": 1,
        "communicator": 1,
        "lighthouse_crash": 3,
    },
    "all": {
        "crash_between_effects": 3,
        "lighthouse_between_effects": 1,
        "false_exit": 1,
        "start_over": 1,
        "communicator": 1,
        "crash": 6,
        "rank_death": 1,
        "power_loss": 2,
        "partition": 3,
        "one_way": 2,
        "isolate": 3,
        "no_lighthouse": 3,
        "break": 4,
        "flap": 1,
        "forget": 2,
        "slow_link": 3,
        "pause": 4,
        "freeze_rank": 2,
        "stall": 2,
        "leave": 2,
        "abstain": 1,
        "duplicate": 1,
        "deaf": 1,
        "hibernate": 1,
        "lighthouse_crash": 3,
        "lighthouse_disk": 1,
        "lighthouse_store": 2,
        "lighthouse_second": 1,
        "lighthouse_pause": 1,
        "store_fails": 2,
        "clock_step": 1,
    },
}
"""The faults of each profile, with their weights."""


class Faults:
    """Chooses and injects the faults of one run."""

    def __init__(self, cluster: Cluster, launcher: Launcher) -> None:
        self._cluster = cluster
        self._launcher = launcher
        self._world = cluster.world
        self._network = cluster.network
        cluster.saw = self._saw
        weights = PROFILES[self._world.settings.profile]
        self._kinds = [kind for kind, weight in weights.items() for _ in range(weight)]
        self._flips = 0
        self._aimed: list[tuple[str, str, int]] = []
        self._undo: list[Callable[[], None]] = []

    def plan(self) -> None:
        """Choose and schedule the faults of the run."""
        settings = self._world.settings
        self._cut_link()
        for _ in range(settings.faults):
            kind = self._kinds[int(self._world.random.random() * len(self._kinds))]
            if self._world.chance(settings.aimed_chance):
                moment = settings.moments[int(self._world.random.random() * len(settings.moments))]
                self._aimed.append((kind, moment, self._world.between((1, 12))))
            else:
                at_ms = self._world.between((50, settings.chaos_ms))
                self._world.scheduler.after(at_ms, self._strike, kind, None)

    def _saw(self, moment: str, life: Life) -> None:
        """Handle a protocol event in a group, and inject a targeted fault if one is due."""
        if self._world.calm or not self._aimed:
            return
        for index, (kind, wanted, count) in enumerate(self._aimed):
            if wanted != moment:
                continue
            if count > 1:
                self._aimed[index] = (kind, wanted, count - 1)
            else:
                del self._aimed[index]
                delay_ms = self._world.between((0, 4)) if self._world.chance(0.6) else 0
                group = next(group for group in self._launcher.all if life in group.lives)
                if kind.endswith("between_effects"):
                    self._strike(kind, group)  # The effects of this event have not been executed yet.
                else:
                    self._world.scheduler.after(delay_ms, self._strike, kind, group)
            return

    def end(self) -> None:
        """End the fault phase and undo all temporary faults. Those of the data network stay."""
        self._world.calm = True
        for undo in self._undo:
            undo()
        self._undo.clear()
        self._network.heal()
        self._cut_link()

    def _cut_link(self) -> None:
        if self._world.settings.cut_link:
            a = "host_replica_0"
            b = "host_replica_1"
            self._network.cut_off([(a, b), (b, a)])

    # --- kinds -----------------------------------------------------------------------------------------------------------

    def _strike(self, kind: str, group: Processes | None) -> None:
        if self._world.calm:
            return
        if group is None or not group.view.alive:
            living = [g for g in self._launcher.groups.values() if g.view.alive]
            if not living:
                return
            group = living[int(self._world.random.random() * len(living))]
        self._world.trace("fault", "{} at {}", kind, group.process)
        self._world.hit(kind)
        getattr(self, f"_{kind}")(group)

    def _for_a_while(self, bounds: tuple[int, int], undo: Callable[[], None]) -> None:
        self._undo.append(undo)
        self._world.scheduler.after(self._world.between(bounds), undo)

    def _duration(self) -> tuple[int, int]:
        return (20, 400) if self._world.chance(0.6) else (300, 3_000)

    def _crash(self, group: Processes) -> None:
        group.end("killed")

    def _rank_death(self, group: Processes) -> None:
        group.exit(self._world.random.choice(group.lives), "killed", -9)

    def _power_loss(self, group: Processes) -> None:
        group.end("power loss", silently=True)

    def _standby_fault(self, group: Processes) -> None:
        """Inject a fault into a group's standby, and sometimes crash the group too."""
        if standby := self._launcher.standbys.get(group.process.replica_id):
            self._world.random.choice((self._rank_death, self._pause, self._flap, self._forget))(standby)
            if self._world.chance(0.5):
                self._world.scheduler.after(self._world.between((0, 200)), self._strike, "crash", group)

    def _migrate(self, group: Processes) -> None:
        self._launcher.start_successor(group.process.replica_id)

    def _fault_in_a_migration(self, group: Processes) -> None:
        """Start a successor, and soon inject a fault into it, its predecessor or the Lighthouse."""
        self._migrate(group)
        random = self._world.random
        target = random.choice((group, self._launcher.successors.get(group.process.replica_id, group)))
        kind = random.choice(
            (
                "crash",
                "rank_death",
                "pause",
                "break",
                "save",
                "leave",
                "drain",
                "lighthouse_crash",
                "lighthouse_disk",
            )
        )
        self._world.scheduler.after(self._world.between((0, 1_000)), self._strike, kind, target)

    def _partition(self, group: Processes) -> None:
        """Partition the hosts into two sets. The Lighthouse is reachable from one set or from both."""
        hosts = [f"host_{replica_id}" for replica_id in self._launcher.groups]
        left = [host for host in hosts if self._world.chance(0.5)] or [group.host]
        right = [host for host in hosts if host not in left]
        side = self._world.between((0, 2))
        if side < 2:
            (left if side == 0 else right).append(LIGHTHOUSE_ADDRESS)
        self._cut([(a, b) for a in left for b in right] + [(b, a) for a in left for b in right])

    def _one_way(self, group: Processes) -> None:
        others = [f"host_{replica_id}" for replica_id in self._launcher.groups] + [LIGHTHOUSE_ADDRESS]
        pairs = [(group.host, other) for other in others if other != group.host and self._world.chance(0.6)]
        self._cut(pairs if self._world.chance(0.5) else [(b, a) for a, b in pairs])

    def _isolate(self, group: Processes) -> None:
        others = [f"host_{r}" for r in self._launcher.groups if f"host_{r}" != group.host]
        others.append(LIGHTHOUSE_ADDRESS)
        self._cut([(group.host, other) for other in others] + [(other, group.host) for other in others])

    def _no_lighthouse(self, group: Processes) -> None:
        self._cut([(group.host, LIGHTHOUSE_ADDRESS), (LIGHTHOUSE_ADDRESS, group.host)])

    def _deaf(self, group: Processes) -> None:
        """Cut all groups but one off from the Lighthouse, possibly for longer than the outage limit."""
        hosts = [f"host_{replica_id}" for replica_id in self._launcher.groups]
        pairs = [(host, LIGHTHOUSE_ADDRESS) for host in hosts if host != group.host]
        pairs += [(b, a) for a, b in pairs]
        self._network.cut_off(pairs)
        self._for_a_while(self._long(), lambda: self._network.heal(pairs))

    def _hibernate(self, group: Processes) -> None:
        """Pause all groups but one, possibly for longer than the outage limit."""
        end_ms = self._world.between(self._long())
        for other in self._launcher.groups.values():
            if other is not group:
                for life in other.lives:
                    self._freeze(life, (end_ms, end_ms + 20))

    def _long(self) -> tuple[int, int]:
        return (
            self._world.settings.timeouts.outage_limit_ms // 2,
            2 * self._world.settings.timeouts.outage_limit_ms,
        )

    def _cut(self, pairs: list[tuple[str, str]]) -> None:
        network = self._network
        network.cut_off(pairs)
        if self._world.chance(0.4):
            self._break_between(pairs)
        self._for_a_while(self._duration(), lambda: network.heal(pairs))

    def _break_between(self, pairs: list[tuple[str, str]]) -> None:
        for group in self._launcher.all:
            for life in group.lives:
                for end in list(life.ends):
                    if (
                        end.peer is not None
                        and (life.host, end.peer.life.host) in pairs
                        and self._world.chance(0.7)
                    ):
                        self._network.break_connection(end, "no answer")

    def _break(self, group: Processes) -> None:
        ends = [end for end in group.lives[0].ends if end.peer and end.peer.life.host != group.host]
        if ends:
            end = ends[int(self._world.random.random() * len(ends))]
            self._network.break_connection(end, "reset by a proxy")

    def _communicator(self, group: Processes) -> None:
        """Abort one rank's communicator without killing any process."""
        for trainer in self._one_of(group):
            if (communicator := trainer.runtime.communicators.current()) is not None:
                communicator.abort("its connection was cut")

    def _dead_nic(self, group: Processes) -> None:
        """Cut one group off from the data network.

        If only such faults occur, most groups stay healthy. Otherwise a search may miss the few pairs that work.
        """
        settings = self._world.settings
        culprits = self._cluster.fabric.culprits | {group.host}
        if not settings.only_dead_nics or 2 * len(culprits) < settings.groups:
            self._break_links([group], None)

    def _broken_pair(self, group: Processes) -> None:
        others = [other for other in self._launcher.groups.values() if other.host != group.host]
        if others:
            self._break_links([group], [self._world.random.choice(others)])

    def _broken_half(self, group: Processes) -> None:
        """Cut off a contiguous, an interleaved or a random half, which is dead or works only within itself."""
        random = self._world.random
        groups = [self._launcher.groups[name] for name in sorted(self._launcher.groups)]
        size = len(groups) // 2
        half = random.choice((groups[:size], groups[size:], groups[::2], random.sample(groups, size)))
        rest = [other for other in groups if other not in half]
        self._break_links(half, random.choice((rest, None)))

    def _fabric_outage(self, group: Processes) -> None:
        self._break_links(list(self._launcher.groups.values()), None)

    def _break_links(self, culprits: list[Processes], peers: list[Processes] | None) -> None:
        """Begin a fault that ends with its processes, stays with its hosts, or passes after a while."""
        world = self._world
        fabric = self._cluster.fabric
        timeout_ms = world.settings.timeouts.timeout_ms
        end = world.random.choice(("process", "host", "time"))
        fault = LinkFault(
            {group.host for group in culprits},
            world.random.choice(list(Symptom)),
            peers=None if peers is None else frozenset(group.host for group in peers),
            rank=world.random.choice((None, world.random.randrange(world.settings.ranks))),
            delay_ms=world.random.choice((0, world.between((0, timeout_ms // 2)))),
            lives=frozenset(life for group in culprits for life in group.lives) if end == "process" else None,
        )
        if world.settings.links_may_flap and world.chance(0.5):
            fabric.flap(fault, world.between((20, 2 * timeout_ms)), world.between((20, 2 * timeout_ms)))
            return
        fabric.add(fault)
        if end == "time":
            world.scheduler.after(world.between((20, 5 * timeout_ms)), fabric.remove, fault)

    def _forget(self, group: Processes) -> None:
        """Drop a connection silently: both sides keep sending, and nothing arrives."""
        ends = [end for end in group.lives[0].ends if end.peer and end.peer.life.host != group.host]
        if ends:
            self._network.lose_silently(ends[int(self._world.random.random() * len(ends))])

    def _flap(self, group: Processes) -> None:
        """Break the stream to the Lighthouse repeatedly. Messages in flight on older streams arrive late."""
        for _ in range(self._world.between((2, 5))):
            self._world.scheduler.after(self._world.between((0, 300)), self._break_stream, group)

    def _break_stream(self, group: Processes) -> None:
        for end in list(group.lives[0].ends):
            if end.peer is not None and end.peer.life.host == LIGHTHOUSE_ADDRESS:
                self._network.break_connection(end, "reset by a proxy")

    def _slow_link(self, group: Processes) -> None:
        """Temporarily delay all traffic of one host, or between two hosts."""
        others = [f"host_{r}" for r in self._launcher.groups if f"host_{r}" != group.host]
        others.append(LIGHTHOUSE_ADDRESS)
        if self._world.chance(0.5):
            others = [others[int(self._world.random.random() * len(others))]]
        pairs = [(group.host, other) for other in others] + [(other, group.host) for other in others]
        low_ms = self._world.between((50, 400))
        network = self._network
        network.slow_down(pairs, (low_ms, self._world.between((low_ms, 2_000))))
        self._for_a_while(self._duration(), lambda: network.quicken(pairs))

    def _pause(self, group: Processes) -> None:
        """Pause a whole group (SIGSTOP)."""
        end_ms = self._world.between(self._duration())
        for life in group.lives:
            self._freeze(life, (end_ms, end_ms + 20))

    def _freeze_rank(self, group: Processes) -> None:
        """Pause one rank (SIGSTOP)."""
        self._freeze(self._world.random.choice(group.lives), self._duration())

    def _long_pause(self, group: Processes) -> None:
        """Pause for the share of ``timeout_ms`` that 8, 45 or 150 s are of its default."""
        random = self._world.random
        timeout_ms = self._world.settings.timeouts.timeout_ms
        cause = random.choice(list(Cause))
        scope = random.choice(list(Scope))
        pause(
            self._launcher,
            random.choice(group.lives),
            cause,
            scope,
            timeout_ms * random.choice((8, 45, 150)) // 60,
        )

    def _pause_in_a_save(self, group: Processes) -> None:
        self._save(group)
        self._world.scheduler.after(self._world.between((50, 400)), self._strike, "long_pause", group)

    def _freeze(self, life: Life, duration: tuple[int, int]) -> None:
        life.pause()
        self._for_a_while(duration, life.wake)

    def _one_of(self, group: Processes) -> list[Trainer]:
        """Return a list of one random trainer of the group, or an empty list if none has started."""
        return self._world.random.sample(group.trainers, min(1, len(group.trainers)))

    def _stall(self, group: Processes) -> None:
        """Slow down one rank's training thread for one step."""
        for trainer in self._one_of(group):
            trainer.stall_ms = self._world.between((200, 4_000))

    def _hang(self, group: Processes) -> None:
        """Hang one rank's training thread forever, while its control thread keeps running (rule L6)."""
        settings = self._world.settings
        if self._world.absent == 0 and settings.groups > settings.lighthouse.min_replicas:
            for trainer in self._one_of(group):
                self._world.absent = 1
                trainer.stall_ms = 10**9
                group.view.hung = True

    def _hang_rank(self, group: Processes) -> None:
        """Hang any rank at any place, until the launcher's watchdog kills its group."""
        for trainer in self._one_of(group):
            trainer.hangs_in = self._world.random.choice(HANG_PLACES)

    def _hang_all(self, group: Processes) -> None:
        """Hang a rank of every group, as when shared storage stalls."""
        for target in self._launcher.groups.values():
            for trainer in self._one_of(target):
                trainer.hangs_in = "loader"

    def _drain(self, group: Processes) -> None:
        self._launcher.lighthouse.drain(group.process.replica_id)

    def _drain_in_a_stall(self, group: Processes) -> None:
        """Hang a group, and drain another before the hung one is evicted."""
        self._hang_rank(group)
        others = [other for other in self._launcher.groups.values() if other is not group]
        delay_ms = self._world.between((0, self._world.settings.timeouts.timeout_ms))
        self._world.scheduler.after(
            delay_ms, self._strike, "drain", self._world.random.choice(others or [group])
        )

    def _hang_and_leave(self, group: Processes) -> None:
        """Ask a group to leave at about the time when it hangs."""
        self._hang_rank(group)
        self._world.scheduler.after(self._world.between((0, 300)), self._leave, group)

    def _save(self, group: Processes) -> None:
        """Keep one rank busy after its step, for up to three times ``timeout_ms``."""
        for trainer in self._one_of(group):
            trainer.activity = "saving"
            trainer.busy_ms = self._world.between(self._duration())

    def _validate(self, group: Processes) -> None:
        """Keep all ranks of all groups busy after their step, for about the same time."""
        busy_ms = self._world.between(self._duration())
        for target in self._launcher.groups.values():
            for trainer in target.trainers:
                trainer.activity = "validating"
                trainer.busy_ms = busy_ms + self._world.between((0, 100))

    def _abstain(self, group: Processes) -> None:
        for trainer in self._one_of(group):
            trainer.abstains = True

    def _miscompute(self, group: Processes) -> None:
        """Make one rank fail every audit until the fault phase ends."""
        self._cluster.steps.miscomputing.add(group.process)
        for trainer in self._one_of(group):
            trainer.wrong_digest = self._world.between((1, 1 << 50))

    def _start_over(self, group: Processes) -> None:
        """Make the script compute one step twice, on all ranks of the group."""
        if group.view.core is not None:
            step = max(trainer.view.core.head.step for trainer in group.trainers) + 3
            if not any(trainer.repeated_step for trainer in group.trainers):
                for trainer in group.trainers:
                    trainer.repeated_step = step

    def _flip(self, group: Processes) -> None:
        """Flip a bit in one rank's memory. Only one group is corrupted at a time, so that the majority stays correct."""
        ranks = [
            rank
            for candidate in self._cluster.quorums.groups
            if candidate.alive
            for rank in candidate.ranks.values()
        ]
        for trainer in self._one_of(group):
            if not trainer.view.core.catching_up and not any(rank.replica.flips for rank in ranks):
                self._flips += 1
                trainer.view.replica.flips = frozenset({self._flips})

    def _leave(self, group: Processes) -> None:
        """Ask the group to leave gracefully (SIGTERM)."""
        group.view.preempted = True
        for trainer in group.trainers:
            trainer.runtime.control_thread.report(pb.RankFrame(leave_wanted=pb.RankLeaveWanted()))

    def _crash_between_effects(self, group: Processes) -> None:
        """Kill the leader after it has sent only some of its next messages. Its ranks act on those."""
        leader = group.lives[0]
        leader.fuse = (
            self._world.between((0, 5)),
            lambda: group.exit(leader, "killed between two effects", -9),
        )

    def _false_exit(self, group: Processes) -> None:
        """Report the exit of a group that is still running, as a launcher or an operator might."""
        group.view.declared_dead = True
        self._launcher.report_exit(group.process)

    def _duplicate(self, group: Processes) -> None:
        """Start a second incarnation of a group while the first is still running."""
        self._launcher.start(group.process.replica_id)

    def _lighthouse_crash(self, group: Processes) -> None:
        self._launcher.lighthouse.die("crashed")

    def _lighthouse_between_effects(self, group: Processes) -> None:
        lighthouse = self._launcher.lighthouse
        lighthouse.life.fuse = (
            self._world.between((0, 5)),
            lambda: lighthouse.die("crashed between two effects"),
        )

    def _lighthouse_disk(self, group: Processes) -> None:
        self._launcher.lighthouse.die("crashed, and its disk is lost")
        self._launcher.disk.lost = True
        self._launcher.disk = Disk()
        self._cluster.quorums.disk_lost = True

    def _lighthouse_store(self, group: Processes) -> None:
        self._launcher.lighthouse.dies_at_store = "before" if self._world.chance(0.5) else "after"

    def _store_fails(self, group: Processes) -> None:
        """Make the Lighthouse's disk temporarily full or unavailable."""
        disk = self._launcher.disk
        disk.fails = True
        self._for_a_while(self._duration(), lambda: setattr(disk, "fails", False))

    def _clock_step(self, group: Processes) -> None:
        """Shift the wall clock backward or forward, and restart the Lighthouse."""
        self._launcher.clock.error_s += self._world.between((-20, 20))
        self._lighthouse_crash(group)

    def _lighthouse_second(self, group: Processes) -> None:
        """Start a new Lighthouse while the old one is still running."""
        self._launcher.start_lighthouse()

    def _lighthouse_pause(self, group: Processes) -> None:
        self._freeze(self._launcher.lighthouse.life, self._duration())

    def _lighthouse_frozen(self, group: Processes) -> None:
        """Pause the Lighthouse for longer than the heartbeat timeout."""
        self._freeze(self._launcher.lighthouse.life, self._long())
