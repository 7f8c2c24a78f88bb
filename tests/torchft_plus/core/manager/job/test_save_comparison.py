"""No save is written from a state that differs from the other groups' (rule E10). The groups are threads."""

import json
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import timedelta

import pytest
import torch

from lighthouse.common import exit_status
from lighthouse.history.digests import Digests
from lighthouse.history.event import Event
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo, prepare
from torchft_plus.core.manager.job.saves import comparison
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import Ended
from torchft_plus.core.process import deadlines

pytestmark = pytest.mark.timeout(180)


class Group:
    """One group's script. Each step subtracts 1 from all weights, whichever groups contribute."""

    def __init__(self, manager, index, written):
        self.manager = manager
        self.index = index
        self.job = job_of(manager)
        self.model = torch.nn.Linear(2, 1, bias=False)
        torch.nn.init.zeros_(self.model.weight)
        optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
        self._wrapped, self._optimizer = prepare(manager, self.model, optimizer)
        self._written = written

    def train_until(self, step):
        while self.manager.current_step() < step:
            self._optimizer.zero_grad()
            self._wrapped(torch.ones(2)).sum().backward()
            self._optimizer.step()

    def flip_in(self, index):
        if self.index == index:
            self.model.weight.detach().view(torch.int32).numpy()[0, 1] ^= 1 << 20

    def write(self, save):
        self._written.append((self.index, self.model.weight.flatten().tolist()))


@pytest.fixture
def play(tmp_path, monkeypatch):
    """Run a script in some groups with default settings. Return (group, weights) for each save that was written."""
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    # No test may pass by waiting for a deadline.
    monkeypatch.setattr(comparison, "OTHER_DIGESTS_S", 1000.0)

    def run(script, groups=3, **options):
        written = []

        def one(index):
            manager = Manager(
                ProcessGroupGloo(),
                lighthouse_addr=lighthouse.address(),
                replica_id=f"replica_{index}",
                rank=0,
                world_size=1,
                timeout=timedelta(seconds=60),
                **options,
            )
            try:
                script(Group(manager, index, written))
            finally:
                manager.end(None)
                job_of(manager).peers._barriers.close(script_ended=False)

        with (
            LighthouseServer(
                bind="127.0.0.1:0", expected_replicas=groups, heartbeat_timeout_ms=30_000
            ) as lighthouse,
            ThreadPoolExecutor(groups) as pool,
        ):
            list(pool.map(one, range(groups)))
        return written

    return run


def events(folder):
    return [
        Event(log.name.partition(".")[0], 0, 0, row["kind"], fields=row)
        for log in sorted(folder.glob("*.jsonl"))
        for row in map(json.loads, log.read_text().splitlines())
    ]


def digests_of(folder):
    digests = Digests()
    for event in events(folder):
        digests.add(event)
    return digests


@pytest.mark.parametrize("victim", [0, 2])
@pytest.mark.parametrize("form", ["last", "after finish", "at shutdown"])
def test_a_flip_after_the_last_step_is_saved_from_the_majority(play, tmp_path, form, victim):
    def script(group):
        group.train_until(2)
        group.flip_in(victim)
        if form == "after finish":
            group.job.end.finish()
        group.job.saves.save("final", group.write, last=form != "at shutdown")
        group.manager.shutdown()

    [(writer, weights)] = play(script)
    assert writer != victim and weights == [-2.0, -2.0]
    digests = digests_of(tmp_path)
    assert [(one.outcome, one.condemned) for one in digests.divergences] == [("heal", (f"replica_{victim}",))]
    assert digests.verdict(expected=True).good


def test_a_flip_before_a_stop_is_saved_from_the_majority(play):
    arrived = threading.Barrier(3, timeout=120)

    def script(group):
        group.train_until(2)
        group.flip_in(0)
        arrived.wait()
        assert group.job.peers.barrier_with_leavers(holds_state=True)
        arrived.wait()
        group.job.saves.run("stop", group.write)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deadlines, "OTHER_LEAVERS_S", 100.0)
        [(writer, weights)] = play(script)
    assert writer != 0 and weights == [-2.0, -2.0]


@pytest.mark.slow
def test_a_writer_with_a_flip_is_repaired_in_the_next_step_and_its_save_is_taken_over(play, tmp_path):
    def script(group):
        group.train_until(2)
        group.flip_in(0)
        group.job.saves.run("periodic", group.write)
        group.train_until(3)

    [(writer, weights)] = play(script)
    assert writer != 0 and weights == [-2.0, -2.0]
    [divergence] = digests_of(tmp_path).divergences
    assert (divergence.step, divergence.outcome, divergence.condemned) == (2, "heal", ("replica_0",))


def test_two_groups_that_differ_write_no_periodic_save_and_end_in_the_next_step(play):
    def script(group):
        group.train_until(2)
        group.flip_in(1)
        group.job.saves.run("periodic", group.write)
        with pytest.raises(Ended) as ended:
            group.train_until(3)
        assert ended.value.code == exit_status.REPLICAS_DIFFER

    assert play(script, groups=2) == []


@pytest.mark.parametrize(("last", "on_divergence"), [(True, "end"), (False, "warn")])
def test_two_groups_that_differ_keep_a_last_save_and_those_of_a_run_that_goes_on(play, last, on_divergence):
    def script(group):
        group.train_until(2)
        group.flip_in(1)
        group.job.saves.run("", group.write, last=last)

    assert play(script, groups=2, on_divergence=on_divergence) == [(0, [-2.0, -2.0])]


def test_a_difference_that_exists_only_around_the_saves_costs_one_of_them(play):
    def script(group):
        for step in (1, 2, 3):
            group.train_until(step)
            group.flip_in(1)
            group.job.saves.run("", group.write)
            group.flip_in(1)

    assert play(script, groups=2) == [(0, [-2.0, -2.0]), (0, [-3.0, -3.0])]


def test_such_a_difference_costs_only_one_save_beside_others_that_agree(play):
    def script(group):
        for step in (1, 2, 3):
            group.train_until(step)
            group.job.saves.run("ordinary", lambda save: None)
            group.flip_in(1)
            group.job.saves.run("own average", group.write)
            group.flip_in(1)

    assert play(script, groups=2) == [(0, [-2.0, -2.0]), (0, [-3.0, -3.0])]


@pytest.mark.slow
def test_a_dispute_that_the_other_groups_repair_settles_does_not_let_a_later_save_through(play, tmp_path):
    offered = threading.Barrier(3, timeout=120)
    later = []

    def script(group):
        group.train_until(2)
        group.flip_in(1)
        if group.index == 1:
            group.job.saves.run("step-2", group.write)
        offered.wait()
        if group.index == 0:  # The third group does not ask for this save, so there is no majority.
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(comparison, "OTHER_DIGESTS_S", 1.0)
                group.job.saves.run("step-2", group.write)
        group.train_until(4)
        while group.manager.last_outcome.contributors < 3:
            group.train_until(group.manager.current_step() + 1)
        later.append(group.manager.current_step())
        group.flip_in(0)
        group.job.saves.run("step-later", group.write)
        group.train_until(later[0] + 1)

    [(writer, weights)] = play(script)
    assert writer != 0 and weights == [-later[0]] * 2
    assert [one.condemned for one in digests_of(tmp_path).divergences] == [("replica_1",), ("replica_0",)]


def test_a_save_that_is_declined_within_a_step_does_not_let_the_next_one_through(play):
    """The vote of that step has compared only one slice."""

    def script(group):
        group.train_until(2)
        group.manager.start_step()
        group.flip_in(1)
        group.job.saves.run("automatic", group.write)
        group.train_until(3)
        group.job.saves.run("periodic", group.write)

    assert play(script, groups=2) == []


@pytest.mark.parametrize("strict", [False, True])
def test_an_outvoted_group_leaves_a_last_save_of_every_group_to_the_majority(play, tmp_path, strict):
    def script(group):
        group.train_until(2)
        group.flip_in(0)
        with pytest.raises(OSError, match="majority") if strict and group.index == 0 else nullcontext():
            group.job.saves.run("", group.write, last=True, every_group=True, strict=strict)

    assert sorted(play(script)) == [(1, [-2.0, -2.0]), (2, [-2.0, -2.0])]
    assert [one.condemned for one in digests_of(tmp_path).divergences] == [("replica_0",)]


def test_a_save_that_only_the_writer_asks_for_is_written_with_a_warning(play, caplog):
    def script(group):
        group.train_until(2)
        if group.index == 0:
            group.job.saves.run("", group.write)
        group.train_until(3)

    with caplog.at_level(logging.WARNING):
        assert play(script, groups=2) == [(0, [-2.0, -2.0])]
    assert "saved without a comparison, because replica_1 did not ask" in caplog.text


@pytest.mark.parametrize("groups", [1, 2], ids=["alone", "its peer dies"])
def test_a_group_without_peers_saves(play, groups):
    def script(group):
        group.train_until(2)
        if group.index == 0:
            group.job.saves.run("", group.write, last=True)

    assert play(script, groups=groups) == [(0, [-2.0, -2.0])]
