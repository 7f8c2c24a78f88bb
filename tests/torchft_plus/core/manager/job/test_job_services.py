"""Saves, loads and barriers of two groups on a real Lighthouse. tests/contract covers them with real processes."""

import errno
import json
import re
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.testing._internal.two_tensor import TwoTensor

from lighthouse.common.formats import FormatError
from lighthouse.common.security import Security
from lighthouse.history.event import Event
from lighthouse.history.saves import Saves
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo, SettingsError, prepare
from torchft_plus.core.manager.job.peers import barriers
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.resuming.loading import NoUsableCheckpoint, newest_usable
from torchft_plus.core.manager.job.resuming.named_start import _checksums
from torchft_plus.core.manager.job.saves.storage_errors import is_storage_error
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.job.weights import Weights
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process import deadlines

FULL = OSError(errno.ENOSPC, "No space left on device")
SECURITY = Security(token="0123456789abcdef" * 4)


class Killed(BaseException):
    pass


def train(manager, steps=2):
    model = torch.nn.Linear(2, 1)
    torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
    wrapped, optimizer = prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
    for _ in range(steps):
        optimizer.zero_grad()
        wrapped(torch.ones(2)).sum().backward()
        optimizer.step()
    return model


@pytest.fixture
def two_groups(tmp_path, monkeypatch):
    """Run a script in two groups, and return their results. A group that raises ``Killed`` vanishes."""
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))

    def run(script, **more):
        def one(index):
            manager = Manager(
                ProcessGroupGloo(),
                lighthouse_addr=lighthouse.address(),
                replica_id=f"replica_{index}",
                rank=0,
                world_size=1,
                timeout=timedelta(seconds=40),
                security=SECURITY,
            )
            try:
                return script(manager, index)
            except (Killed, OSError) as error:
                return error
            finally:
                manager.end(None)
                job_of(manager).peers._barriers.close(script_ended=False)

        options = {"min_replicas": 2, "heartbeat_timeout_ms": 3000, "security": SECURITY} | more
        with LighthouseServer(bind="127.0.0.1:0", **options) as lighthouse, ThreadPoolExecutor(2) as pool:
            return list(pool.map(one, range(2)))

    return run


def events(folder, kind):
    lines = [line for log in sorted(folder.glob("*.jsonl")) for line in log.read_text().splitlines()]
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


@pytest.mark.parametrize("asks", ["before the save", "after the save"])
def test_a_takeover_in_shutdown_is_incomplete_if_the_script_has_skipped_the_writers_code(
    two_groups, tmp_path, asks
):
    def script(manager, index):
        def write(save):
            if index == 0:
                raise FULL

        train(manager)
        writes_model = manager.is_writer()
        job_of(manager).saves.save("checkpoint", write)
        if asks == "after the save":
            writes_model = manager.is_writer()
        manager.shutdown()
        return writes_model

    assert two_groups(script) == [True, False]
    assert [takeover["complete"] for takeover in events(tmp_path, "took_over")] == [False]


def test_the_other_group_waits_until_the_last_save_is_complete(two_groups, tmp_path):
    def script(manager, index):
        train(manager)
        with manager.saving(last=True) as save:
            if save.is_writer:
                threading.Event().wait(0.3)
                (tmp_path / "final").write_text(str(save.progress["step"]))
        return save.written, (tmp_path / "final").read_text()

    assert two_groups(script) == [(True, "2"), (False, "2")]


@pytest.mark.parametrize(
    "fault", [FULL, pytest.param(Killed(), marks=pytest.mark.slow)], ids=["fails", "dies"]
)
@pytest.mark.parametrize("form", ["last", "after finish", "at shutdown"])
def test_the_other_group_takes_over_a_last_save(two_groups, tmp_path, fault, form):
    def script(manager, index):
        def write(save):
            if index == 0:
                raise fault
            (tmp_path / "final").write_text("written")

        train(manager)
        job = job_of(manager)
        if form == "after finish":
            job.end.finish()
        job.saves.save("final", write, last=form != "at shutdown")
        manager.shutdown()
        return manager.is_writer()

    assert two_groups(script) == [False if fault is FULL else fault, True]
    assert (tmp_path / "final").read_text() == "written"
    (takeover,) = events(tmp_path, "took_over")
    assert (takeover["previous"], takeover["complete"]) == ("replica_0", form != "at shutdown")


@pytest.mark.parametrize("last", [True, False])
def test_a_final_save_that_the_live_writer_does_not_ask_for_is_not_due(two_groups, tmp_path, last):
    def script(manager, index):
        train(manager)
        written = index == 1 and job_of(manager).saves.save("extra", lambda save: None, last=last)
        job_of(manager).end.finish()
        job_of(manager).peers.barrier()
        return written

    assert two_groups(script) == [False, False]
    saves = Saves()
    for log in sorted(tmp_path.glob("*.jsonl")):
        for row in map(json.loads, log.read_text().splitlines()):
            saves.add(Event(log.name.partition(".")[0], 0, 0, row["kind"], fields=row))
    assert events(tmp_path, "save_due") and not saves.reservations()


@pytest.mark.parametrize(
    ("in_background", "failing", "tried"),
    [
        (True, {3}, [[3], [6, 9, 12]]),
        (False, {3, 6}, [[3, 9, 12], [6]]),
        (False, {3, 6, 9}, [[3, 9], [6, 12]]),
    ],
)
def test_a_writer_whose_save_fails_passes_the_role_on(two_groups, tmp_path, in_background, failing, tried):
    def script(manager, index):
        def write(save):
            steps.append(step)
            if step in failing and in_background:
                save.background = Future()
                save.background.set_exception(FULL)
            elif step in failing:
                raise FULL

        model = torch.nn.Linear(2, 1)
        torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
        wrapped, optimizer = prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
        steps, roles = [], []
        for step in range(1, 14):
            optimizer.zero_grad()
            wrapped(torch.ones(2)).sum().backward()
            optimizer.step()
            roles.append(manager.is_writer())
            if step % 3 == 0:
                job_of(manager).saves.save("checkpoint", write)
        manager.shutdown()
        return steps, roles

    (first, first_roles), (second, second_roles) = two_groups(script)
    assert [first, second] == tried
    assert first_roles == [not role for role in second_roles]
    assert sum("in every group" in one["text"] for one in events(tmp_path, "warning")) == len(failing) - 1


class Drifting(torch.nn.Linear):
    """Its forward changes a small and a large buffer in place, and replaces a third."""

    def __init__(self):
        super().__init__(2, 1)
        torch.nn.init.ones_(self.weight), torch.nn.init.ones_(self.bias)
        for name, size in {"small": 1, "large": 50_000, "replaced": 1}.items():
            self.register_buffer(name, torch.zeros(size))

    def forward(self, x):
        self.small += 1
        self.large += 1
        self.replaced = self.replaced + 1
        return super().forward(x)


class Loop:
    """Trains until both groups contribute, after which the first one is the writer."""

    def __init__(self, manager):
        self.model, self.counters = Drifting(), {"batches": 0}
        manager.state.register_values("counters", self.counters.copy, self.counters.update)
        stock = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.5)
        self._wrapped, self._optimizer = prepare(manager, self.model, stock)
        self.step()
        while manager.last_outcome.contributors < 2:
            self.step()

    def step(self):
        self._optimizer.zero_grad()
        loss = self._wrapped(torch.ones(2)).sum()
        self.counters["batches"] += 1
        loss.backward()
        self._optimizer.step()

    def state(self):
        tensors = {name: float(tensor.flatten()[-1]) for name, tensor in self.model.state_dict().items()}
        return tensors | self.counters


def one_save(two_groups, in_writer, in_other=lambda loop: None, after_step=lambda: None, **options):
    """Return what the other group had at a save, what it has written of it, and what it has after the next step."""

    def script(manager, _):
        loop, written = Loop(manager), []
        was_writer = manager.is_writer()

        def write(save):
            if was_writer:
                in_writer()
            else:
                with save.restore_point.objects_restored():
                    written.append(loop.state() | {"step": save.progress["step"]})

        asked = loop.state() | {"step": manager.current_step()}
        job_of(manager).saves.run("periodic", write, **options)
        if was_writer:
            raise Killed
        in_other(loop)
        loop.step()
        after_step()
        return asked, written, loop.state()

    (result,) = [
        one for one in two_groups(script, min_replicas=1, expected_replicas=2) if isinstance(one, tuple)
    ]
    return result


def die():
    raise Killed


@pytest.mark.slow
def test_a_periodic_save_is_taken_over_with_the_state_of_its_request(two_groups):
    asked, written, after = one_save(two_groups, die)
    assert written == [asked]
    for name in ("small", "large", "replaced", "batches"):
        assert after[name] == asked[name] + 1
    assert after["bias"] < asked["bias"]


@pytest.mark.slow
def test_a_periodic_save_is_not_taken_over_with_other_weights(two_groups, tmp_path):
    _, written, _ = one_save(two_groups, die, in_other=lambda loop: loop.model.bias.data.zero_())
    (failure,) = events(tmp_path, "not_saved")
    assert not written and "has changed" in failure["text"]


def test_a_change_shows_in_a_weight_that_wraps_other_tensors(manager, monkeypatch):
    weight = TwoTensor(torch.ones(2), torch.ones(2))
    monkeypatch.setattr(Weights, "tensors", lambda _: [weight])
    has_changed = job_of(manager).writer.weights.watch()
    before = _checksums([weight])
    assert not has_changed() and _checksums([weight]) == before
    weight.b.zero_()
    assert has_changed() and _checksums([weight]) != before


def test_a_weight_that_is_only_frozen_has_not_changed(manager):
    model = train(manager)
    has_changed = job_of(manager).writer.weights.watch()
    model.weight.requires_grad_(False)
    assert not has_changed()
    model.weight.data.zero_()
    assert has_changed()


@pytest.mark.slow
def test_the_verdict_names_a_block_that_no_group_can_take_over(two_groups, tmp_path):
    def script(manager, _):
        loop = Loop(manager)
        if manager.is_writer():
            raise Killed
        step = manager.current_step()
        with manager.saving("best") as save:
            assert not save.is_writer
        loop.step()
        manager.shutdown()
        return step

    (step,) = [one for one in two_groups(script, min_replicas=1, expected_replicas=2) if isinstance(one, int)]
    saves = Saves()
    for log in tmp_path.glob("replica_*.jsonl"):
        for row in map(json.loads, log.read_text().splitlines()):
            saves.add(Event(log.name.partition(".")[0], 0, row["time"], row["kind"], fields=row))
    assert list(map(str, saves.reservations())) == [
        f"checkpoints were not written (step {step}) [checkpoints_not_written]"
    ]


@pytest.mark.slow
def test_a_writer_that_is_still_writing_is_neither_waited_for_nor_replaced(two_groups):
    stepped, waits = threading.Event(), []
    _, written, _ = one_save(two_groups, lambda: waits.append(stepped.wait(60)), after_step=stepped.set)
    assert waits == [True] and not written


@pytest.mark.slow
def test_a_save_that_decides_the_output_is_taken_over_after_the_next_commit_too(two_groups, tmp_path):
    def die_once_left_out():
        # The other group is busy once it has committed the next step, and waits for this write.
        while not all('"busy"' in log.read_text() for log in tmp_path.glob("replica_*.jsonl")):
            threading.Event().wait(0.05)
        die()

    asked, written, _ = one_save(two_groups, die_once_left_out, decides_output=True)
    assert written == [asked]


@pytest.mark.variants(ci=3)
@pytest.mark.parametrize("fate", ["lives", "fails", pytest.param("dies", marks=pytest.mark.slow)])
@pytest.mark.parametrize("in_background", [False, True])
def test_groups_that_leave_during_a_save_stay_until_it_is_written_once(
    two_groups, monkeypatch, in_background, fate
):
    monkeypatch.setattr(deadlines, "OTHER_LEAVERS_S", 1.0)
    written, is_awaited, is_repeated = [], threading.Event(), threading.Event()

    def end_write():
        if fate != "lives":
            raise FULL if fate == "fails" else Killed
        written.append(0)

    def first_write(save):
        assert is_awaited.wait(60)
        save.background = Future() if in_background else end_write()

    def script(manager, index):
        train(manager)
        job = job_of(manager)
        upload = job.saves.run("", first_write).background
        assert job.peers.barrier_with_leavers(True)
        if index == 1:
            barriers = job.peers._barriers
            ask, wait = barriers._ask_until, barriers._wait
            barriers._ask_until = lambda *given: is_awaited.set() or ask(*given)
            barriers._wait = lambda *given: is_repeated.set() or wait(*given)
        elif in_background:
            assert is_repeated.wait(60)
            threading.Event().wait(0.1)
            if fate == "dies":  # The fixture's clean-up would wait for the write.
                job.saves.checkpoints._in_background.clear()
            upload.set_exception(FULL) if fate == "fails" else upload.set_result(end_write())
        job.saves.checkpoints.await_background()
        if job.saves.checkpoints.must_repeat("", 2):
            job.saves.run("", lambda save: written.append(1) if index else end_write())
        return list(written)

    assert two_groups(script)[1] == written == [0 if fate == "lives" else 1]


def test_a_last_save_that_fails_everywhere_raises_in_the_last_group_to_try(two_groups, tmp_path):
    def script(manager, index):
        train(manager)
        with manager.saving(last=True) as save:
            if save.is_writer:
                raise FULL

    first, second = two_groups(script)
    assert first is None and "No space left" in str(second)
    assert len(events(tmp_path, "not_saved")) == 2
    assert all(event["done"] for event in events(tmp_path, "end"))
    assert not events(tmp_path, "end")[1]["exiting"], "the launcher would train this group again"


def test_weights_that_the_script_has_replaced_are_not_written_in_a_takeover(two_groups, tmp_path):
    def script(manager, index):
        def write(save):
            if index == 0:
                raise FULL
            (tmp_path / "final").touch()

        model = train(manager)
        job_of(manager).saves.save("final", write)
        model.weight.data.zero_()
        manager.shutdown()

    assert "changed the weights" in str(two_groups(script)[1])
    assert not (tmp_path / "final").exists()


def test_barriers_before_and_after_training_cover_both_groups(two_groups, tmp_path):
    def script(manager, index):
        job, seen = job_of(manager), []
        for name in ("before", "after"):
            if manager.is_writer():
                threading.Event().wait(0.3)
                (tmp_path / name).touch()
            job.peers.barrier()
            seen.append((tmp_path / name).exists())
            if name == "before":
                train(manager)
                job.end.finish()
        return seen

    assert two_groups(script) == [[True, True]] * 2


@pytest.mark.slow
def test_a_first_group_that_restarts_from_the_last_step_leaves_the_output_to_the_other(two_groups):
    progress, has_declined = Future(), threading.Event()

    def script(manager, index):
        if index == 0:
            manager.load_progress(progress.result(60))
        else:
            train(manager)
            progress.set_result(manager.progress())
        with manager.saving("model", last=True) as save:
            if index == 0:
                has_declined.set()
            assert has_declined.wait(60)
        return save.written, manager.is_writer(), job_of(manager).end.final_writer

    results = two_groups(script, min_replicas=1, expected_replicas=1)
    assert results == [(False, False, "replica_1"), (True, True, "replica_1")]


def test_a_failed_periodic_save_is_reported_and_discarded(manager, tmp_path):
    train(manager)
    discarded = []
    with job_of(manager).saves.saving(discard=lambda: discarded.append(True)) as save:
        raise FULL
    assert (save.written, discarded) == (False, [True])
    assert "No space left" in events(tmp_path, "not_saved")[0]["text"]
    with pytest.raises(ZeroDivisionError), manager.saving():
        raise ZeroDivisionError


@pytest.mark.parametrize("error", [None, FULL])
def test_a_background_save_counts_only_when_it_has_ended(manager, tmp_path, monkeypatch, error):
    train(manager)
    on_disk, upload = [], Future()
    monkeypatch.setattr(manager._status, "disk_saved", on_disk.append)
    with job_of(manager).saves.saving() as save:
        save.background = upload
    assert on_disk == events(tmp_path, "saved") == []
    upload.set_exception(error) if error else upload.set_result(None)
    assert on_disk == ([] if error else [manager.last_commit()])
    assert len(events(tmp_path, "not_saved" if error else "saved")) == 1


def test_an_automatic_save_survives_any_error_but_a_refusal_or_the_loss_of_a_rank(
    manager, tmp_path, monkeypatch
):
    train(manager)
    job = job_of(manager)
    with job.saves.saving(automatic=True) as save:
        raise TypeError("cannot pickle")
    assert not save.written and "cannot pickle" in events(tmp_path, "not_saved")[0]["text"]
    lost = RuntimeError("[../third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed by peer")
    for error in (lost, ManagerError(), SettingsError(), SystemExit()):
        with pytest.raises(type(error)), job.saves.saving(automatic=True):
            raise error

    with monkeypatch.context() as patch:  # Another rank is still in an exchange within the save.
        patch.setattr(job.group, "exchange", lambda value: [value, [None, None]])
        with pytest.raises(ManagerError, match="cannot pickle"), job.saves.saving(automatic=True):
            raise TypeError("cannot pickle")


def test_a_full_disk_is_recognized_behind_the_errors_of_torch():
    with pytest.raises((RuntimeError, OSError)) as caught:
        torch.save(torch.zeros(100_000), "/dev/full")
    assert is_storage_error(caught.value)
    assert not is_storage_error(RuntimeError("size mismatch"))


def test_damaged_checkpoints_are_skipped_but_a_later_format_is_not():
    def load(name):
        if name != "good":
            raise FormatError("too new") if name == "new" else EOFError("cut")

    warnings = []
    assert newest_usable(["cut", "good"], load, warnings.append) == "good"
    assert warnings == ["the checkpoint cut is damaged (EOFError: cut)"]
    assert newest_usable([], load, warnings.append) is None
    with pytest.raises(NoUsableCheckpoint, match="cut is damaged"):
        newest_usable(["cut"], load, warnings.append)
    with pytest.raises(FormatError):
        newest_usable(["new", "good"], load, warnings.append)


def test_a_checkpoint_that_is_damaged_on_another_rank_is_skipped_here_too():
    values = [None, None]
    barrier = threading.Barrier(2, timeout=60)

    def choose(rank):
        def load(name):
            if rank and name == "a":
                raise EOFError("cut")

        def exchange(own):
            values[rank] = own
            barrier.wait()
            of_ranks = list(values)
            barrier.wait()
            return of_ranks

        return newest_usable("ab", load, lambda _: None, exchange)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(choose, range(2))) == ["b", "b"]


def test_a_second_manager_is_refused_under_a_launcher(monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_INCARNATION", "second-manager")
    with LighthouseServer(bind="127.0.0.1:0", expected_replicas=1) as lighthouse:
        options = {
            "lighthouse_addr": lighthouse.address(),
            "replica_id": "replica_0",
            "rank": 0,
            "world_size": 1,
        }
        manager = Manager(ProcessGroupGloo(), **options)
        train(manager)
        manager.shutdown()
        with pytest.raises(SettingsError, match="second Manager"):
            Manager(ProcessGroupGloo(), **options)


@pytest.mark.long
def test_a_writer_that_was_left_behind_does_not_claim_the_output(two_groups):
    left_behind, refused = threading.Event(), threading.Event()

    def script(manager, index):
        def step():
            manager.start_step()
            return manager.finish_step()

        step()
        if index == 0:
            with manager.saving():
                assert left_behind.wait(60)
            assert step().refused
            refused.set()
        while not refused.is_set():
            step()
            left_behind.set()
        return job_of(manager).end.final_writer

    first, second = two_groups(script, min_replicas=1, expected_replicas=2)
    assert first in ("", "replica_1") and second == "replica_1"


def test_a_group_that_has_loaded_its_checkpoint_waits_for_a_slower_one(two_groups, monkeypatch):
    monkeypatch.setattr(barriers, "_LONG_LOAD_S", 0)
    monkeypatch.setattr(barriers, "SLOWEST_GROUP", 10**6)
    both_load, has_gone_on = threading.Barrier(2), threading.Event()
    was_left_behind = []

    def script(manager, index):
        def load(_):
            link = job_of(manager).peers._barriers._link
            while not link.current_report.reached:
                link.ask(30)
            link.ask(30)
            both_load.wait(30)
            if index:
                was_left_behind.append(has_gone_on.wait(0.5))

        job_of(manager).resuming.newest_usable(["step-1"], load)
        has_gone_on.set()

    two_groups(script)
    assert was_left_behind == [False]


def test_a_group_that_has_left_and_saved_does_not_wait_for_a_silent_lighthouse(monkeypatch):
    link = mock.Mock(**{"ask.return_value": None})
    monkeypatch.setattr(barriers, "BarrierClient", lambda *_: link)
    settings = mock.Mock(group_rank=0, replica_id="replica_1")
    timeouts = mock.Mock(**{"current.timeout_ms": 60_000})
    own = barriers.Barriers(settings, timeouts, WriterRole("replica_1"), mock.Mock(), mock.Mock())
    assert own.barrier_with_leavers()
    own.mark("save", "written")
    own.close(script_ended=True)
    assert max(limit_s for call in link.ask.call_args_list for limit_s in call.args) == 5


def test_the_architecture_page_lists_every_member_with_its_class(manager):
    page = (Path(__file__).parents[5] / "docs/architecture.md").read_text()
    table = page.partition("| Member | Class | Purpose |\n| --- | --- | --- |\n")[2].partition("\n\n")[0]
    listed = {}
    for row in table.splitlines():
        names, kind = row.split("|")[1:3]
        listed |= dict.fromkeys(re.findall(r"`(\w+)`", names), kind.strip(" `") or "method")

    job = job_of(manager)
    members = [name for name in dir(job) if not name.startswith("_")]
    assert listed == {name: type(getattr(job, name)).__name__ for name in members}
