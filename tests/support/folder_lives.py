"""Plays the life of a checkpoint folder, and compares it with a model of one owner and one history.

Each save fills its tensors with a number of its own, the stamp. The model is a tree of stamps, and uses none of our code.
It sees the folder through the format's own loader, and through a job that only reads.

Any action may meet a fault at one of its file operations, which include those on the claims. After a death, every further
change by that launch fails, so no handler cleans up. Each launch sees the folder through the cache of its host.
Time is virtual, and passes only while a launch waits. ``test_group_lives`` plays the groups of one launch.
"""

import errno
import itertools
import os
import random
import re
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from support import save_sweep
from support.lying_storage import NEEDS_SPACE, READS, Mount, error_of
from support.seeding import RANDOM_SEED
from torchft_plus.core.manager.job.folders import claim_port, holders, keeper, lost_claims, owner
from torchft_plus.core.manager.job.folders.claims import ClaimHolder
from torchft_plus.core.manager.job.resuming import procedure
from torchft_plus.core.manager.job.saves import storage_errors

LONGEST_WAIT_S = 60
RESCUED = ".torchft_plus/ousted-"
DEATH = "death"
FULL_DISK = "full disk"
ONE_ERROR = "one error"
LASTING_ERRORS = "lasting errors"
_ERRORS = (ONE_ERROR, LASTING_ERRORS)
_RETRIES_S = 130
"""How much longer a launch may wait while the storage fails."""
HOSTS = ("without a cache", "nfs a", "nfs b", "nocto")
"""The two clients of NFS keep their caches from launch to launch. A mount with ``nocto`` would hide a new checkpoint from
any program, so each launch gets a new one.
"""


class Refused(Exception):
    """A launch has ended before it trained."""


class Format:
    """Drives one format in one folder. A *place* is the name under which a user finds a checkpoint.

    A launch has the attribute ``stamp``, which it has loaded, or None. Its methods are ``train(steps)``, ``save(stamp)``,
    ``save_on_leaving(stamp)`` and ``close()``. The saves return whether they claim to have written.
    """

    prunes_first = False
    """It makes room before a save, so a failed one leaves one checkpoint fewer."""
    is_automatic = False
    """True for the autosave. A user goes back by removing steps, and a fault at the start refuses the launch."""
    records_at_first_save = False
    """Only then does a launch begin its history. It claims the folder then too, or at its first step if it resumes from it."""
    spares_named = False
    """Whether pruning keeps the checkpoint that the user has named for loading."""

    def launch(self, keep, place):
        """Start a launch from the checkpoint at ``place``, or for None from the newest. Raises ``Refused``."""
        raise NotImplementedError

    def read(self):
        """Return the stamp that a job loads which only reads the folder, or None."""
        raise NotImplementedError

    def found(self):
        """Return the stamp at each place that the format's own loader can read completely."""
        raise NotImplementedError

    def rescued(self):
        """Return the stamps that launches have saved beside the history after they had lost the folder."""
        raise NotImplementedError

    def remove(self, place):
        """Remove a checkpoint as a user does. Only for a format that ``is_automatic``."""
        raise NotImplementedError

    def has_usual_name(self, place):
        """Return whether programs that know nothing of us find this checkpoint."""
        return True

    def is_temporary(self, place):
        """Return whether this is a save on leaving that any later save may remove."""
        return False

    def write_without_record(self, step, stamp):
        """Save as the stock job or an earlier release does."""
        raise NotImplementedError

    def operations(self, current):
        """Return a context in which each operation goes through the ``Mount`` that ``current()`` returns."""
        raise NotImplementedError


@dataclass
class Fault:
    kind: str
    operation: int
    has_hit: bool = False
    _seen: int = 0

    def before(self, name, paths):
        if name in READS and self.kind in (DEATH, FULL_DISK):
            return
        self._seen += 1
        fails = {
            DEATH: self._seen > self.operation,
            FULL_DISK: self._seen > self.operation and name in NEEDS_SPACE,
            ONE_ERROR: self._seen == self.operation + 1,
            LASTING_ERRORS: self._seen > self.operation,
        }[self.kind]
        if fails:
            self.has_hit = True
            raise error_of(errno.EDQUOT if self.kind == FULL_DISK else errno.EIO, paths[-1])


class Process:
    """What the model knows of a launch."""

    def __init__(self, number, mount):
        self.name = f"launch{number}"
        self.mount = mount
        self.is_reachable = True
        self.hangs = False
        """Its mount does, so it writes no heartbeats."""
        self.launch = None
        self.claims = []
        self.tip = None
        """The last checkpoint that it has loaded or written."""
        self.named = None
        self.step = 0
        self.owns = False
        self.has_trained = False
        self.is_superseded = False
        self.exit_reason = ""


class Life:
    """One folder, the launches in it, and the model. ``log`` has the calls so far."""

    def __init__(self, format_, keep, earlier_steps=()):
        self.log = [f"Life(keep={keep}, earlier_steps={earlier_steps})"]
        self.running = None
        self.paused = None
        self.fault_has_hit = False
        self._format = format_
        self._keep = keep
        self._steps = {None: 0}
        self._parents = {}
        self._head = None
        """The newest checkpoint of the current history."""
        self._processes = []
        self._acting = None
        self._may_have_stale_claim = False
        self._now_s = 0.0
        self._mounts = {}
        self._patch = pytest.MonkeyPatch()
        for step in earlier_steps:
            self._head = self._new_stamp(step, self._head)
            format_.write_without_record(step, self._head)
        self.places = format_.found()
        self._replace_the_world()

    def _replace_the_world(self):
        def holder_of(settings):
            name = self._acting.name if self._acting else "reader"
            return ClaimHolder(
                settings.replica_id, name, settings.job_id, name, host=f"host-of-{name}", since_s=self._now_s
            )

        def answers(holder):
            return (
                self.running is not None and self.running.name == holder.token and self.running.is_reachable
            )

        def make_claim(claim, *arguments, **named):
            stock_init(claim, *arguments, **named)
            if self._acting is not None:
                self._acting.claims.append(claim)

        def end(settings, reason, cause, place):
            self._acting.exit_reason = reason  # It goes on here, and must still change no checkpoint.

        def sleep(seconds):
            self._now_s += seconds
            assert self._now_s < 1e5, "a launch waits for ever"
            if self.running not in (None, self._acting) and not self.running.hangs:
                self._beat(self.running)

        def run_without_heartbeats(claim):
            claim._is_released.wait()
            stock_run(claim)

        stock_init = owner.FolderOwner.__init__
        stock_run = owner.FolderOwner._run
        patch = self._patch
        patch.setattr(owner.FolderOwner, "__init__", make_claim)
        for module in (owner, keeper, procedure, storage_errors):
            patch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self._now_s, sleep=sleep))
        patch.setattr(
            keeper, "start_reading", save_sweep.run_now
        )  # The order of the operations is then fixed.
        patch.setattr(claim_port, "answers", answers)
        patch.setattr(owner.FolderOwner, "_run", run_without_heartbeats)
        patch.setattr(owner, "_POLL_S", 15)
        patch.setattr(holders, "holder_of", holder_of)
        patch.setattr(holders, "lighthouse_instance", lambda settings: holder_of(settings).token)
        patch.setattr(lost_claims, "end", end)
        patch.setattr(save_sweep, "_CLAIMS", re.compile("$^"))
        patch.setattr(os, "fsync", lambda _: None)  # Only a power failure would show the difference.

    def close(self):
        with ExitStack() as stack:
            stack.callback(self._patch.undo)
            for process in self._processes:
                self._kill(process)

    # --- the actions ---

    def launch(self, place=None, fault=None, host=HOSTS[0]):
        """Start a launch while no other one runs."""
        self.log.append(f"launch({place!r}, {fault}, {host!r})")
        if place is not None and self._format.is_automatic:
            self._remove_after(place)
        process = self._new_process(host)
        with self._action(process, fault), suppress(storage_errors.StorageUnavailable):
            try:
                process.launch = self._format.launch(self._keep, place)
            except Refused as error:
                raise AssertionError(f"history: a launch is refused for good: {error}") from error
        if process.launch is None:
            self._has_given_up(process, fault)
            return
        process.named = self.places.get(place)
        process.tip = self._head if place is None else self.places[place]
        process.step = self._steps[process.tip]
        assert process.launch.stamp == process.tip, (
            f"history: it resumes from {process.launch.stamp}, and not from {process.tip}"
        )
        self.running = process
        self._after(fault)
        if not self._format.records_at_first_save:
            self._has_claimed(process)
        self._check_unchanged({self._head})

    def launch_beside(self, obstacle=None):
        """Start a second launch while the first is alive. A "firewall" hides its port, and a "cache" or "hang" its heartbeats."""
        self.log.append(f"launch_beside({obstacle!r})")
        process = self._new_process("nocto" if obstacle == "cache" else HOSTS[0])
        self.running.is_reachable = obstacle != "firewall"
        self.running.hangs = obstacle == "hang"
        with self._action(process, None):
            try:
                process.launch = self._format.launch(self._keep, None)
                if self._format.records_at_first_save:
                    process.launch.train(1)
                    process.launch.save(self._new_stamp(0, None))
            except Refused as error:
                process.exit_reason = str(error)
        self.running.hangs = False
        assert f"host-of-{self.running.name}" in process.exit_reason, (
            "owner: a second launch was not told of the first"
        )
        self._kill(process)
        assert self._format.found() == self.places, "owner: a refused launch has changed a checkpoint"

    def train(self, steps, fault=None):
        self.log.append(f"train({steps}, {fault})")
        process = self.running
        with self._action(process, fault):
            process.launch.train(steps)
        begins_history = not (process.has_trained or self.fault_has_hit)
        process.step += steps
        process.has_trained = True
        self._after(fault)
        if self._format.records_at_first_save:
            if process.named is None:
                self._has_claimed(process)
            self._check_unchanged({self._head})
        else:
            self._check_unchanged({process.tip} if begins_history else {self._head, process.tip})

    def save(self, fault=None, on_leaving=False):
        """Save the step that the running launch has trained last."""
        self.log.append(f"save({fault}, {on_leaving=})")
        process = self.running
        before = self.places
        stamp = self._new_stamp(process.step, process.tip)
        with self._action(process, fault):
            has_written = (process.launch.save_on_leaving if on_leaving else process.launch.save)(stamp)
        self._after(fault)
        self._has_claimed(process)
        found = self._format.found()
        is_complete = stamp in found.values()
        assert has_written or self.fault_has_hit, "a save has failed without a cause"
        assert is_complete or not has_written, "safety: a save that was reported is not complete"
        if is_complete:
            process.tip = stamp
        self.places = found
        self._check_head({stamp} if is_complete else {self._head, process.tip})
        self._check_removals(before, stamp if is_complete else None)
        if has_written:
            (place,) = (place for place in found if found[place] == stamp)
            assert self._format.has_usual_name(place), "the stock job does not find a save"
        if not (on_leaving or self.fault_has_hit):
            regular = {place: found[place] for place in found if not self._format.is_temporary(place)}
            kept = set(self._current(regular)) - {process.named if self._format.spares_named else None}
            if len(kept) > self._keep:  # One that a failed save has left aside may delay the pruning.
                kept -= {found[place] for place in found if not self._format.has_usual_name(place)}
            assert len(kept) <= self._keep, f"pruning: {kept} are all kept"

    def stop(self, fault=None):
        self.log.append(f"stop({fault})")
        process = self.running
        with self._action(process, fault):
            process.launch.close()
        self._kill(process)
        self.running = None
        if process.owns:
            self._may_have_stale_claim = self.fault_has_hit
        self._check_unchanged({self._head, process.tip} if process.has_trained else {self._head})

    def die(self):
        self.log.append("die()")
        self._kill(self.running)
        self.running = None
        self._may_have_stale_claim = True

    def pause(self):
        self.log.append("pause()")
        with self._action(self.running, None):  # Its host's cache then has the claims.
            self._look(self.running)
        self.paused = self.running
        self.running = None

    def wake(self, on_leaving=False):
        """Let the paused launch go on. If another has started meanwhile, it trains, saves elsewhere, and must end."""
        self.log.append(f"wake({on_leaving=})")
        process = self.paused
        self.paused = None
        if not process.is_superseded:
            self.running = process
            return
        stamp = self._new_stamp(process.step + 1, process.tip)
        with self._action(process, None):
            process.launch.train(1)
            if on_leaving or not process.launch.save(stamp):  # The lost claim then makes it leave.
                process.launch.save_on_leaving(stamp)
        assert self._format.found() == self.places, "owner: a superseded launch has changed the history"
        assert stamp in self._format.rescued(), (
            "stop: a superseded launch ends with the only copy of its steps"
        )
        assert on_leaving or process.exit_reason, "owner: a superseded launch does not end"
        self._kill(process)
        self._check_unchanged({self._head})

    # --- processes ---

    def _new_process(self, host):
        if host == "nocto" or host not in self._mounts:
            cache_s = {HOSTS[0]: 0, "nocto": 600}.get(host, 60)
            self._mounts[host] = Mount(lambda: self._now_s, cache_s, revalidates=host != "nocto")
        self._processes.append(Process(len(self._processes), self._mounts[host]))
        return self._processes[-1]

    @contextmanager
    def _as(self, process, fault=lambda name, paths: None):
        """Run the block on the host of ``process``. That may be within the wait of another one."""
        outer = self._acting
        with ExitStack() as stack, mock.patch.object(process.mount, "fault", fault):
            if outer is None:
                stack.enter_context(self._format.operations(lambda: self._acting and self._acting.mount))
            stack.enter_context(mock.patch.object(self, "_acting", process))
            yield

    @contextmanager
    def _action(self, process, fault):
        self._now_s += 0.01
        fault = Fault(*fault) if fault else None
        began_s = self._now_s
        may_wait = (
            self._may_have_stale_claim or self.paused is not None or self.running not in (None, process)
        )
        with self._as(process, *[fault.before] if fault else []):
            yield
        self.fault_has_hit = fault is not None and fault.has_hit
        waited_s = self._now_s - began_s
        limit_s = LONGEST_WAIT_S * may_wait + _RETRIES_S * (self.fault_has_hit and fault.kind in _ERRORS)
        assert waited_s <= limit_s + 1e-6, f"owner: a launch has waited for {waited_s} s"

    def _has_given_up(self, process, fault):
        assert self.fault_has_hit and fault[0] == LASTING_ERRORS, (
            "history: a launch gives up, although the storage works"
        )
        self._kill(process)
        self._may_have_stale_claim = True
        self._has_claimed(process)
        self._check_unchanged({self._head})

    def _after(self, fault):
        assert not self.running.exit_reason, "owner: the only live launch has ended"
        if self.fault_has_hit and fault[0] == DEATH:
            self._kill(self.running)
            self.running = None
            self._may_have_stale_claim = True
        elif self.fault_has_hit:
            with self._as(self.running):  # Its threads try again.
                self._look(self.running)
            self._beat(self.running)

    def _has_claimed(self, process):
        process.owns = True
        if self.paused is not None and self.running is None and not self.paused.is_superseded:
            self._kill(self.paused)  # The model cannot tell whether the dead launch got as far as its claim.
            self.paused = None
        if self.paused is not None:
            self.paused.is_superseded = True

    def _look(self, process):
        for claim in process.claims:
            if not claim._is_released.is_set():
                claim.check()

    def _beat(self, process):
        with self._as(process):
            for claim in process.claims:
                if not claim._is_released.is_set():
                    claim._turn(is_heartbeat=True)

    def _kill(self, process):
        """End its threads, without a change to the folder."""

        def fail(name, paths):
            raise OSError(errno.EIO, "the process is dead")

        if process.launch is None and not process.claims:
            return
        with self._as(process, fail):
            if process.launch is not None:
                with suppress(OSError):
                    process.launch.close()
            for claim in process.claims:
                claim.release()
        process.launch = None
        process.claims = []

    # --- the model ---

    def _new_stamp(self, step, parent):
        stamp = len(self._steps)
        self._steps[stamp] = step
        self._parents[stamp] = parent
        return stamp

    def _remove_after(self, place):
        self._head = self.places[place]
        for later in [other for other, stamp in self.places.items() if stamp > self._head]:
            self._format.remove(later)
        self.places = self._format.found()

    def _current(self, places):
        """Return the stamps of the current history among ``places``, newest first."""
        line = []
        stamp = self._head
        while stamp is not None:
            line += [stamp] * (stamp in places.values())
            stamp = self._parents[stamp]
        return line

    def _check_unchanged(self, heads):
        found = self._format.found()
        assert found == self.places, f"safety: the folder has become {found} without a save"
        self._check_head(heads)

    def _check_head(self, heads):
        """``heads`` has the checkpoints that may be the current history's newest. A fault leaves two possibilities."""
        try:
            loaded = self._format.read()
        except Refused as error:
            raise AssertionError(f"safety: no launch can resume: {error}") from error
        assert loaded in heads, f"history: a launch would resume from {loaded}, and not from one of {heads}"
        self._head = loaded
        assert loaded is None or loaded in self.places.values(), "the format's own loader cannot read it"

    def _check_removals(self, before, written):
        """A checkpoint may go if a complete one has its place, or if enough newer ones of its history are complete."""
        needed = max(1, self._keep - (self._format.prunes_first and written is None))
        current = self._current({**before, **{f"new {place}": stamp for place, stamp in self.places.items()}})
        for place, stamp in before.items():
            if stamp in self.places.values() or (written is not None and self.places.get(place) == written):
                continue
            if self._format.is_temporary(place) and written is not None:
                continue
            assert stamp in current, f"safety: {place} of a discarded history is gone"
            newer = [other for other in current[: current.index(stamp)] if other in self.places.values()]
            assert len(newer) >= needed, f"safety: {place} is gone, with only {newer} after it"


@contextmanager
def life_of(format_, keep, earlier_steps=()):
    """Yield a ``Life``. A failure lists its calls."""
    life = Life(format_, keep, earlier_steps)
    try:
        yield life
    except BaseException as error:
        error.add_note("\n".join([*life.log, f"The folder has {life.places}."]))
        raise
    finally:
        life.close()


def search(new_format, keeps, examples, operations):
    """Play drawn lives.

    Args:
        new_format: returns a ``Format`` with an empty folder.
        keeps: the numbers of checkpoints to keep.
        examples: the number of lives. ``scripts/test --long`` plays three times as many.
        operations: about how many of them the longest save has.
    """

    class Machine(RuleBasedStateMachine):
        """A rule draws only a seed. Hypothesis's own draws repeat each other too often to combine rare events."""

        def __init__(self):
            super().__init__()
            self.stack = ExitStack()

        @initialize(seed=st.integers(0, 1 << 32))
        def begin(self, seed):
            self.rng = random.Random(seed)
            self.format = new_format()
            earlier_steps = self.rng.choice([(), (2,), (2, 4), (1, 2, 4)]) * (not self.format.is_automatic)
            self.life = Life(self.format, self.rng.choice(keeps), earlier_steps)
            self.stack.callback(self.life.close)

        @rule(seed=st.integers(0, 255))
        def go_on(self, seed):
            self.rng = random.Random(self.rng.getrandbits(32) + seed)
            try:
                for _ in range(4):
                    self._act(self.life, self.rng)
            except BaseException as error:
                error.add_note("\n".join([*self.life.log, f"The folder has {self.life.places}."]))
                raise

        def _fault(self, chance, most):
            if self.rng.random() >= chance:
                return None
            kind = self.rng.choice([DEATH, DEATH, FULL_DISK, ONE_ERROR, ONE_ERROR, LASTING_ERRORS])
            return kind, self.rng.randrange(
                most * (4 if kind in _ERRORS else 1)
            )  # Most operations only read.

        def _act(self, life, rng):
            may_wake = life.paused is not None and (life.paused.is_superseded or life.running is None)
            if may_wake and rng.random() < 0.25:
                life.wake(on_leaving=rng.random() < 0.3)
            elif life.running is None:
                places = sorted(place for place in life.places if not self.format.is_temporary(place))
                goes_back = places and rng.random() < 0.6
                life.launch(
                    rng.choice(places) if goes_back else None,
                    self._fault(0 if self.format.is_automatic else 0.35, 10),
                    rng.choice(HOSTS),
                )
            else:
                actions = {
                    "save": 10,
                    "save again": 2,
                    "train": 1,
                    "leave": 3,
                    "stop": 1,
                    "die": 1,
                    "second": life.running.owns,
                }
                actions["pause"] = 2 * (life.paused is None and life.running.owns)
                self._run(life, rng.choices(list(actions), list(actions.values()))[0])

        def _run(self, life, action):
            is_repeated = action == "save again" and life.running.has_trained
            if action in ("save", "save again", "train", "leave") and not is_repeated:
                life.train(self.rng.choice([1, 2, 2]), self._fault(0.2, 6))
            if life.running is None:
                return
            if action in ("save", "save again", "leave"):
                life.save(self._fault(0.4, operations), on_leaving=action == "leave")
            if action in ("leave", "stop") and life.running is not None:
                life.stop(self._fault(0.2, 3))
            elif action == "die":
                life.die()
            elif action == "second":
                life.launch_beside(self.rng.choice([None, "firewall", "cache", "hang"]))
            elif action == "pause":
                life.pause()

        def teardown(self):
            self.stack.close()

    options = settings(
        max_examples=examples * (1 if RANDOM_SEED is None else 3),
        stateful_step_count=5,
        derandomize=True,
        phases=[Phase.generate],  # Seeds do not shrink, and a failure lists its calls.
        report_multiple_bugs=False,
    )
    with pytest.MonkeyPatch.context() as patch:
        # Hypothesis mixes in constants from the modules that are imported, which depend on the tests that ran before.
        patch.setattr(providers.HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None)
        run_state_machine_as_test(Machine, settings=options)


def die_at_every_operation_after_going_back(new_format, keep):
    """A run goes back, and dies while it records that, or in the save that replaces a discarded checkpoint."""

    def play(action, operation):
        with life_of(new_format(), keep, (2, 4, 5)) as life:
            life.launch(min(life.places, key=life.places.get))
            fault = (DEATH, operation)
            life.train(2, fault if action == "train" else None)
            if action == "save":
                life.save(fault)
            if not life.fault_has_hit:
                return False
            life.launch()
            life.train(2)
            life.save()
        return True

    for action in ("save",) if new_format().records_at_first_save else ("train", "save"):
        operation = 0
        while play(action, operation):
            operation += 1
        assert operation, f"no operation of {action} was intercepted"


def fail_at_every_operation_of_a_launch(new_format, keep, kind):
    """Errors begin at each operation of a launch in turn. Nothing is passed over, so the next save discards nothing."""
    with life_of(new_format(), keep, (2, 4)) as life:
        for operation in itertools.count():
            life.launch(fault=(kind, operation))
            has_hit = life.fault_has_hit
            if life.running is None:  # The scheduler tries again.
                life.launch()
            life.train(1)
            life.stop()
            if not has_hit:
                break
    assert operation > 5, "the reads were not intercepted"


def fail_at_every_operation_of_a_save(new_format, keep):
    """One error hits each operation of a save in turn, in a folder that has checkpoints to keep and to prune."""
    with life_of(new_format(), keep, (2, 4)) as life:
        life.launch()
        for operation in itertools.count():
            life.train(1)
            life.save((ONE_ERROR, operation))
            if not life.fault_has_hit:
                break
            if len(life.places) > keep:  # The next save makes up for the pruning.
                life.train(1)
                life.save()
    assert operation > 10, "the reads were not intercepted"
