"""The training thread of a simulated rank: a script, and the calls that a ``Manager`` would make for it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, cast

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code
from simulator.cluster import Cluster
from simulator.content import FORGETFUL, Gradient, State, next_content
from simulator.doubles.gradients import Gradients
from simulator.doubles.replica import Fetched
from simulator.network import Life
from simulator.oracle.views import RankView
from simulator.script import Script
from simulator.threads import sleep, use_storage
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.protocol.proof import THOROUGH_REPEATS
from torchft_plus.core.manager.protocol.spikes import WARM_UP_STEPS
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import StepOutcome, left_after
from torchft_plus.core.semi_sync.schedule import Schedule
from torchft_plus.pb import peer_pb2 as pb

HANG_PLACES = ("loader", "forward", "device", "optimizer")
"""Where a rank can hang. "device" is after the backward pass, before the rank has posted."""


class Trainer:
    """Runs steps until an exception is raised. ``barrier`` runs a named collective among the group's ranks."""

    def __init__(
        self, cluster: Cluster, life: Life, view: RankView, runtime: Runtime, barrier: Callable[[str], None]
    ) -> None:
        self.view = view
        self.runtime = runtime
        self.stall_ms = 0
        """Extra compute time for the next step."""
        self.hangs_in = ""
        """One of ``HANG_PLACES``, at which the thread will hang for ever."""
        self.busy_ms = 0
        """Time spent saving or validating after the next step."""
        self.activity = "saving"
        """What that time is declared as. If it is empty, the time is not declared."""
        self.abstains = False
        """If True, the next step has a local error."""
        self.repeated_step = 0
        """The step that the script discards and computes again."""
        self.wrong_digest = 0
        """The digest that this rank reports in an audit. The correct one is 0."""
        self.halt: pb.Halt | None = None
        """A difference from the stock job, which this rank reports before its next vote."""
        self._cluster = cluster
        self._world = cluster.world
        self._life = life
        self._barrier = barrier
        self._flaw = "changed code" if cluster.steps.canaries.get(view.group.process) else ""
        self._is_forgetful: bool | None = None
        """Whether this process lacks state that the script has not registered. None before it is first in sync."""
        self._loop = runtime.loop
        self._core = view.core
        self._replica = view.replica
        settings = self._settings = cluster.world.settings
        self._schedule = Schedule(settings.fragments * max(1, settings.window), settings.fragments)
        pinned = int(view.group.process.replica_id.rpartition("_")[2]) if settings.batch.wait else None
        constant = pb.BatchPolicy(shards=settings.batch.shards, top_up=True, proves=True)
        self._core.use_constant_batch(constant if settings.flat_loop else settings.batch, pinned)
        self._core.on_nonfinite = settings.on_nonfinite
        self._gradients = Gradients(cluster.world, cluster.steps.dropped)
        self._gradients.on_spoiled = lambda: cluster.steps.spoiled.update([self._core.head.step + 1])
        runtime.loop.norms.update(pb.NormHistory(steps=WARM_UP_STEPS, peak=1.0, earlier_peak=1.0))
        runtime.loop.reductions.append(cast(Any, self._gradients))

    def run(self, disk_head: Head | None, await_order: Callable[[], object] | None) -> None:
        """Train until an error that a Manager would raise.

        A standby passes ``await_order``, which blocks until takeover.
        """
        runtime = self.runtime
        windowed = self._settings.window > 0
        if disk_head is not None:
            self._core.restore(disk_head)
            self.view.took_every_step = False
            if isinstance(runtime.control_thread, LeaderControlThread):
                runtime.control_thread.set_head(disk_head, disk_head)
        runtime.prepare_recoveries(windowed)
        ready = pb.RankReady(
            initial_digest=self._replica.content,
            state_address=runtime.server.addresses[0],
            windowed=windowed,
            host=self._cluster.fabric.machine(self._life.host),
            batch=self._core.batch,
        )
        if await_order is None:
            runtime.control_thread.report(pb.RankFrame(ready=ready))
        else:
            runtime.rely_on_peers()
            runtime.stand_by(ready, await_order)
        self._loop.wait_first_quorum()
        while True:
            self._step()
            if self.busy_ms:
                busy_ms = self.busy_ms
                self.busy_ms = 0
                self._loop.busy(self.activity)
                sleep(self._life, busy_ms)
                use_storage(self._life)
                self._loop.busy("")

    def save_after_giving_up(self) -> None:
        """Write the last committed step, if this group holds it (rules L18, M34)."""
        core = self._core
        if self._life.rank == 0 and core.head.step and not (core.catching_up or core.unverified):
            self._saved(core.head, self._replica.snapshot())
            self._cluster.liveness.saved(core.head)

    def _step(self) -> None:
        runtime = self.runtime
        script = Script(self._life, self.runtime.recorded)
        self._maybe_hang("loader")
        use_storage(self._life)
        runtime.touch("start")
        caught_up = self._open()
        runtime.touch("compute")
        self._gradients.reset()
        if self._settings.flat_loop:
            self._core.keep_own(True)
        else:
            self._core.allow_start_over()
        if self._settings.batch.shards:
            self._audit()
            self._compare()
            self._compute_microbatches(self._core.microbatches)
        elif not self._core.catching_up:
            self._compute(caught_up)
        script.run(self._gradients.own, self._barrier)
        self._core.validate()
        if self.repeated_step == self._core.head.step + 1:
            self.repeated_step = 0
            self._loop.start_over()
            return
        is_halted = self._report_difference()
        while (outcome := self._finish()).top_up:
            self._world.hit("a top-up")
            if self._core.starts_over:
                self._world.hit("a group starts over")
                self._gradients.reset()
            self._compute_microbatches(outcome.top_up)
        if is_halted and not outcome.refused:
            self._world.fail("M34", f"{self._life.name} has reported a halt, but commits {outcome.head}")
        own = self._gradients.own
        runtime.touch("apply")
        self._core.validate()
        result = self._cluster.steps.ended(self.view, outcome, own, self._gradients.operation, script.seen())
        if not outcome.refused:
            self._apply(outcome, result)

    def _report_difference(self) -> bool:
        """Sometimes find a difference from the stock job. Return whether this rank has reported one."""
        world = self._world
        chance = self._settings.halt_chance
        if self.halt is None and chance and not world.calm and world.chance(chance):
            self.halt = pb.Halt(code=Code.SAME_DATA, reason="a difference", keeps_out=world.chance(0.6))
        if self.halt is None:
            return False
        self._core.halt(self.halt)
        if self._gradients.own is not None:
            self._gradients.own = replace(self._gradients.own, flaw="halted")
        return True

    def _maybe_hang(self, place: str) -> None:
        if place == self.hangs_in and not self._world.calm:
            self._world.trace(self._life.name, "hangs in its {}", place)
            self._world.hit(f"a hang in the {place}")
            self.view.group.hung = True
            self.view.group.hung_ranks.add(self.runtime.settings.group_rank)
            sleep(self._life, 10**9)

    def _finish(self) -> StepOutcome:
        if self.abstains:
            self.abstains = False
            self._core.abstain("something went wrong")
        self.runtime.touch("reduce")
        self._maybe_hang("device")
        own = self._gradients.own
        if own is not None and self._gradients.spikes:
            self._cluster.steps.dropped.update(own.positions.items())
        return self._loop.finish({}, {} if own is None else own.positions, ())

    def _audit(self) -> None:
        if self._core.audit_is_due:
            self._forward()
            digest = 1 if self._flaw == "changed code" else 0 if self._world.calm else self.wrong_digest
            self._core.audited(pb.Fingerprint(digest=digest))

    def _compare(self) -> None:
        """Take part in a proof. Results have some noise, and a process that has lost hidden state computes others."""
        core = self._core
        world = self._world
        if self._is_forgetful is None and not core.catching_up:
            self._is_forgetful = (
                core.head.step > 0 and self.view.group.process in self._cluster.steps.forgetful
            )
        if self._is_forgetful:
            self._flaw = "" if world.calm else FORGETFUL
        if core.proof is None:
            return
        results: list[pb.TurnResult] = []
        for repeat in range(core.proof.repeats or 1):
            if core.proof.repeats:
                self.runtime.touch("compute")
                self._forward()
            value = core.proof.shard + (self._flaw == FORGETFUL)
            noise = [(place == repeat) / 1000 for place in range(core.proof.repeats)]
            bins = [value, *noise] + [0.0] * (THOROUGH_REPEATS - len(noise))
            results.append(pb.TurnResult(gradient=pb.Sketch(bins=bins, norm=10.0), batches=1))
        core.compared(results, ())

    def _compute_microbatches(self, microbatches: tuple[int, ...]) -> None:
        """Compute ``microbatches`` as ``ConstantBatch`` does, with one token in each."""
        gradients = self._gradients
        replica = self._replica
        batches = () if gradients.own is None else gradients.own.batches
        batches += tuple(
            (str(microbatch), replica.positions.get(str(microbatch), 0)) for microbatch in microbatches
        )
        meter = self._loop.meter
        since_s = meter.now_s()
        for microbatch in microbatches:
            self.runtime.touch("compute")
            self._loop.weigh(len(batches), at_once=microbatch == microbatches[-1])
            self._forward()
            gradients.own = Gradient(batches, replica.content, flaw=self._flaw)
            self._maybe_spike(str(microbatch))
            if self._is_bad_batch(microbatch):
                gradients.spoil()
            self._post_in_backward()
        meter.compute_s += meter.now_s() - since_s
        if coming := self._core.coming:
            self._world.hit("a shard is announced")
            # Each rank needs its own time to open a reader.
            self._core.opened(coming if self._world.calm or self._world.chance(0.7) else coming[1:])

    def _is_bad_batch(self, microbatch: int) -> bool:
        """Return whether the data of a micro-batch gives every group a gradient that is not finite."""
        if self._world.calm or not self._settings.nan_chance:
            return False
        position = self._replica.positions.get(str(microbatch), 0)
        return Random(f"{self._settings.seed} {microbatch} {position}").random() < self._settings.nan_chance

    def _open(self) -> bool:
        """Begin a step. Return True if the group has just caught up."""
        core = self._core
        healing = self.runtime.healing
        since_ms = self._life.now_ms
        healing.raise_if_failing_repeatedly()
        self.view.took_every_step &= not core.catching_up
        if core.leaving and self._loop.try_to_leave(self._settings.timeouts.shutdown_ms):
            self._cluster.steps.leaves(self.view, self._life.now_ms - since_ms)
            raise left_after(self.runtime.mailbox)
        fetched = healing.wait_at_boundary(self._world.between((0, 40))) if core.catching_up else None
        if fetched is not None:
            self._cluster.sentinels.fetched(self.view, cast(Fetched, fetched))
            healing.caught_up()
        self.view.replayed = core.unverified
        if not core.catching_up:
            self._cluster.steps.stands(self.view)
            self.runtime.sentinel.step_begins(core.head, core.digest_slices)
            if (
                self._settings.disk != "none"
                and core.head.step
                and not core.unverified
                and self._world.chance(0.2)
            ):
                self._life.after(
                    self._world.between((1, 60)), self._saved, core.head, self._replica.snapshot()
                )
        self._loop.begin(1.0)
        return fetched is not None

    def _compute(self, caught_up: bool) -> None:
        stall_ms = self.stall_ms
        self.stall_ms = 0
        self._forward(stall_ms)
        weight = self._rest_of_window(caught_up)
        self._cluster.steps.stands(self.view)
        name = self.view.group.process.replica_id
        gradients = self._gradients
        replica = self._replica
        fragment = self._schedule.fragment(self._core.head.step)
        gradients.own = Gradient(((name, replica.positions.get(name, 0)),), replica.content, fragment)
        self._maybe_spike(name)
        if self._settings.window:
            self._loop.launch(weight)
        else:
            self._post_in_backward()

    def _maybe_spike(self, name: str) -> None:
        """Make the gradient of the current batch of ``name`` huge, because of the data or of this host."""
        world = self._world
        steps = self._cluster.steps
        if not (chance := self._settings.spike_chance):
            return
        end = (name, self._replica.positions.get(name, 0) + 1)
        is_bad = steps.bad_batches.setdefault(end, not world.calm and world.chance(chance))
        if is_faulty := not world.calm and world.chance(chance):
            steps.miscomputing.add(self.view.group.process)
        if is_bad or is_faulty:
            world.hit("a spike")
            self._gradients.spikes += 1
            steps.spiked_steps.add(self._core.head.step + 1)

    def _post_in_backward(self) -> None:
        gradients = self._gradients
        if gradients.begun_on is not None and not self._settings.operations and self._world.chance(0.5):
            gradients.post(gradients.begun_on)
            sleep(self._life, self._world.between((0, 5)))

    def _forward(self, stall_ms: int = 0) -> None:
        self._barrier("forward")
        seat: Any = self.runtime.communicators.current()
        # Without an attached reduction, a script's own reductions run beside its collectives too.
        if seat is not None and seat.carries and not self._settings.operations:
            self._world.fail(
                "M32", f"{self._life.name} runs its group's collectives beside a transfer of state"
            )
        self._maybe_hang("forward")
        pace = self._settings.pace
        step = self._core.head.step + 1
        compute_ms = self._world.between(pace.compute_ms)
        for name, first, last, factor in pace.slowdowns:
            if name == self.view.group.process.replica_id and first <= step <= last:
                compute_ms = round(compute_ms * factor)
        sleep(self._life, compute_ms + stall_ms)

    def _rest_of_window(self, caught_up: bool) -> float:
        """Run the remaining inner steps and return the window's weight.

        A group that has just caught up may end its window early, with the others, and then has weight 0.
        """
        self._loop.meter.inner_steps = min(1, self._settings.window)
        for inner in range(1, self._schedule.window):
            self.runtime.touch("compute")
            self.runtime.server.publish(self._core.head)
            if isinstance(self.runtime.control_thread, LeaderControlThread):
                # Every other window is too long for a group that is asked to leave (rule M10).
                self.runtime.control_thread.expect_sync(
                    self._core.head.step % 2 * self.runtime.settings.stop_grace_ms
                )
            if caught_up and self._loop.poll(pb.RankPoll(count=inner), self.runtime.stall_limit_ms):
                return 0.0
            self._forward()
            self._loop.meter.inner_steps += 1
        return 1.0

    def _apply(self, outcome: StepOutcome, result: tuple[Gradient, ...]) -> None:
        replica = self._replica
        updates = outcome.applied and self._core.average_is_finite
        if outcome.catching_up:
            self.runtime.healing.begin_recording()
            self.runtime.healing.record([cast(Any, result)] if updates else [])
        else:
            self._cluster.sentinels.applied(self.view, len(result))
            if updates:
                self._maybe_hang("optimizer")
                sleep(self._life, self._world.between(self._settings.pace.apply_ms))
                replica.content = next_content(replica.content, result)
                replica.updates = replica.updates + 1
        replica.positions.update(outcome.positions)

    def _saved(self, head: Head, state: State) -> None:
        folder = self._cluster.folder_of(self.view.group.process.replica_id)
        saved = self._cluster.checkpoints
        if isinstance(self.runtime.control_thread, LeaderControlThread) and (
            folder not in saved or saved[folder][0].order < head.order
        ):
            saved[folder] = (head, state)
            self.runtime.control_thread.disk_saved(head)
