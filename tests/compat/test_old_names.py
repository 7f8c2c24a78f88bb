"""Deprecated names of 5e2441e behave as they did, and each warns once."""

import importlib
import pickle
import re
import runpy
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from stored_state import lone_manager
from torch import nn

from lighthouse import cli
from lighthouse.calls import fetch_status
from lighthouse.common.command_line import UsageError
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from lighthouse.compat import deprecation
from lighthouse.compat import old_names as lighthouse_names
from lighthouse.compat.gone import begins_with_job
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import ErrorSwallowingProcessGroupWrapper, Manager, ProcessGroupGloo
from torchft_plus.compat import old_names
from torchft_plus.core.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.core.reduce.reduction import AttachedReduction, Posted
from torchft_plus.scripting.checkpoints.contents import live_contents
from torchft_plus.state import CatchUp, StateError, StateRegistry


@pytest.fixture(autouse=True)
def warned(monkeypatch):
    """The warnings of this test, as if its process had given none before."""
    monkeypatch.setattr(deprecation, "_warned", set())
    with warnings.catch_warnings(record=True, action="always") as caught:
        yield caught


def messages(warned):
    return [str(one.message) for one in warned if one.category is FutureWarning]


def test_an_old_import_gives_the_same_object_and_one_warning_at_the_users_line(warned):
    for _ in range(2):
        from lighthouse.messages import Head as Old
    assert Old is Head
    assert messages(warned) == ["lighthouse.messages.Head is deprecated: use lighthouse.common.messages.Head"]
    assert warned[0].filename == __file__
    with pytest.raises(ImportError):
        from lighthouse.messages import Nothing  # noqa: F401


@pytest.mark.parametrize("moved", [lighthouse_names.MOVED, old_names.MOVED])
def test_every_old_module_leads_to_a_module_that_exists(moved):
    for old in moved.homes:
        assert importlib.util.find_spec(old).origin.endswith(".py"), old


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("manager.training.outcome", "core.manager.training.outcome"),
        ("state.model.registry", "core.state.model.registry"),
        ("config", "core.config"),
        ("data.step", "core.data.step"),
        ("data.step_loader", "scripting.loaders.step_loader"),
        ("data.sources.held", "core.data.sources.held"),
        ("manager.job.autosaves.autosave", "scripting.autosave.autosave"),
        ("torchft_api.manager", "scripting.torchft_api.manager"),
        ("preload", "scripting.preload"),
        ("commands.run_job", "tools.commands.run_job"),
    ],
)
def test_a_path_of_0_5_gives_the_very_module_without_a_warning(warned, old, new):
    module = importlib.import_module(f"torchft_plus.{old}")
    assert module is importlib.import_module(f"torchft_plus.{new}")
    assert module.__spec__.name == f"torchft_plus.{new}" and not messages(warned)


def test_a_pickle_and_a_command_of_0_5_find_their_modules(warned, monkeypatch, capsys):
    assert pickle.loads(b"ctorchft_plus.manager.training.outcome\nStepPlan\n.") is StepPlan
    monkeypatch.setattr(sys, "argv", ["simulator", "--help"])
    with pytest.raises(SystemExit, match="0"):
        runpy.run_module("torchft_plus.simulator", run_name="__main__")
    assert "usage:" in capsys.readouterr().out and not messages(warned)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("torchft_plus.manager.nothing")


@pytest.mark.parametrize("name", ["fetch_status", "report_exit", "LighthouseUnreachable"])
def test_the_single_calls_are_still_in_the_client_module(warned, name):
    old, new = map(importlib.import_module, ["lighthouse.client", "lighthouse.calls"])
    assert getattr(old, name) is getattr(new, name)
    assert messages(warned) == [f"lighthouse.client.{name} is deprecated: use lighthouse.calls.{name}"]


def test_moved_and_renamed_names_still_import(warned):
    from torchft_plus.manager.outcome import ManagerError as OldError
    from torchft_plus.process_group.lane import LaneError

    from lighthouse.server import LighthouseServer as OldServer
    from torchft_plus.core.communicators.errors import CommunicatorError

    assert (OldServer, OldError, LaneError) == (LighthouseServer, ManagerError, CommunicatorError)
    assert len(messages(warned)) == 3


def test_the_simulator_runs_under_its_old_name(warned, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["", "--seed", "1"])
    with pytest.raises(SystemExit) as end:
        runpy.run_module("torchft_plus.testing", run_name="__main__")
    assert end.value.code == 0
    assert "1 seeds, 0 failed" in capsys.readouterr().out
    assert messages(warned) == [
        "python -m torchft_plus.testing is deprecated: use python -m torchft_plus.tools.simulator"
    ]


def test_behind_is_a_deprecated_alias_of_catching_up(warned):
    assert [StepPlan(1, value).behind for value in (True, False)] == [True, False]
    assert [StepOutcome(Head(), catching_up=value).behind for value in (True, False)] == [True, False]
    assert [one.partition(" is deprecated: ")[::2] for one in messages(warned)] == [
        ("StepPlan.behind", "use catching_up"),
        ("StepOutcome.behind", "use catching_up"),
    ]


def test_security_compares_tokens_as_before():
    token = "0123456789abcdef"
    security = Security(token)
    assert (security.authorization, Security().authorization) == (f"Bearer {token}", "")
    assert [security.accepts(one) for one in (token, "other", "")] == [True, False, False]
    assert [security.authorizes(one) for one in (f"bearer {token}", token, None)] == [True, False, False]
    assert Security().accepts("any")
    assert not security.accepts_bearer(security.authorization), "a server still needs TLS for it"


def test_a_process_group_still_accepts_and_exposes_lane():
    inner, lane = ProcessGroupGloo(), object()
    outer = ErrorSwallowingProcessGroupWrapper(inner)
    assert outer.lane is None
    outer.install(lane=lane)
    assert inner.lane is outer.lane is inner.communicator is lane
    with pytest.raises(TypeError, match="only communicator"):
        inner.install(lane=lane, communicator=lane)


def test_a_loop_that_uses_the_managers_old_methods_still_trains(warned):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with lone_manager(catch_up_max_mb=0.001) as manager:
        assert not manager.has_user_state
        manager.set_state_dict_fns(model.load_state_dict, model.state_dict)
        assert manager.has_user_state
        manager.adopt_optimizer("mine", optimizer)
        with pytest.raises(ManagerError, match="already"):
            manager.adopt_optimizer("mine", optimizer)
        manager.backward_ended()  # Between steps it does nothing.
        manager.start_quorum()
        manager.allreduce(torch.ones(2)).wait()
        manager.backward_ended()
        assert manager.current_step() == 1
        with pytest.raises(ManagerError, match="second backward"):
            manager.backward_ended()
        assert (manager.should_commit(), manager.results_changed) == (True, False)
        assert manager.state.optimizers() == [optimizer]
        assert manager.catch_up.nearly_level
        assert manager.catch_up.max_steps == manager.catch_up.max_bytes // (3 * 4)
    names = [one.split()[0] for one in messages(warned)]
    assert len(names) == len(set(names)) == 7


def test_catch_up_records_max_steps_and_no_more(monkeypatch):
    parameter = nn.Parameter(torch.ones(2))
    optimizer, registry = torch.optim.SGD([parameter], lr=0.1), StateRegistry()
    registry.register_optimizer("optimizer", optimizer)
    monkeypatch.setattr(registry, "wait_for_manifest", lambda *_: live_contents(registry, Head()).manifest)
    catch_up = CatchUp(registry, max_steps=2)
    catch_up.begin(Head())
    assert catch_up.take_values(0)
    parameter.grad = torch.ones(2)
    for step in (1, 2):
        catch_up.record([optimizer], Head(step, 1))
    assert catch_up.recorded_steps == catch_up.max_steps == 2 and catch_up.is_full()
    with pytest.raises(StateError, match="more than 2 steps"):
        catch_up.record([optimizer], Head(3, 1))
    with pytest.raises(StateError, match="max_steps is 0"):
        CatchUp(registry, max_steps=0)


class OldMean(AttachedReduction):
    """A reduction with only the methods of 5e2441e."""

    def __init__(self, value):
        self.value, self.posted = torch.tensor([value]), None

    def digest(self):
        return "mean"

    def begin(self, lane, weight):
        self.weight, self.posted = weight, None

    def post(self, lane):
        if self.posted is None or self.lane is not lane:
            self.lane, self.sum = lane, self.value * self.weight
            self.posted = Posted((lane.allreduce(self.sum),))
        return self.posted

    def again(self):
        self.posted = None

    def write_back(self, total_weight):
        self.value = self.sum / total_weight

    def is_posted(self):
        return self.posted is not None

    def may_post(self):
        return True

    def reduced_parameters(self):
        return ()


def group(lighthouse, name):
    return Manager(
        ProcessGroupGloo(),
        lighthouse_addr=lighthouse.address(),
        replica_id=name,
        rank=0,
        world_size=1,
        timeout=timedelta(seconds=20),
        handle_sigterm=False,
    )


def test_a_reduction_written_for_the_old_protocol_averages():
    both_done = threading.Barrier(2)

    def average(value):
        manager, mean = group(lighthouse, f"replica_{value:.0f}"), OldMean(value)
        try:
            manager.attach(mean)
            manager.start_step()
            assert manager.finish_step().applied
            both_done.wait(60)
        finally:
            manager.shutdown()
        return mean.value.item()

    with LighthouseServer("127.0.0.1:0", 2, expected_replicas=2) as lighthouse, ThreadPoolExecutor() as pool:
        assert list(pool.map(average, (1.0, 4.0))) == [2.5, 2.5]


@pytest.mark.parametrize(
    ("words", "is_old"),
    [
        ("default replica_0", True),
        ("default replica_0 {}", True),
        ("replica_0 {}", False),
        ("replica_0", False),
    ],
)
def test_both_forms_of_gone_reach_the_process(words, is_old, warned, monkeypatch, capsys):
    reported = []
    monkeypatch.setattr("lighthouse.tools.report_exit", lambda *call, **_: not reported.append(call[1:]))
    with LighthouseServer("127.0.0.1:0", 1, expected_replicas=1) as lighthouse:
        manager = group(lighthouse, "replica_0")
        try:
            manager.start_step()
            incarnation = fetch_status(lighthouse.address()).jobs[0].peers[0].process.incarnation
            assert (
                cli.main(
                    ["gone", *words.format(incarnation).split(), "--address", lighthouse.address(), "-y"]
                )
                == 0
            )
        finally:
            manager.shutdown(wait=False)
    ((job, process),) = reported
    assert (job, process.replica_id, process.incarnation) == (
        "default",
        "replica_0",
        incarnation * ("{}" in words),
    )
    assert len(messages(warned)) == is_old


@pytest.mark.parametrize(
    ("words", "is_old"),
    [
        ("a b", True),
        ("a one", False),
        ("b two", False),
        ("c " + "f" * 32, False),
        ("a c", None),
        ("c b", None),
    ],
)
def test_gone_never_guesses_between_a_job_and_a_replica(words, is_old):
    peers = [
        pb.PeerStatus(process=pb.Process(replica_id=name, incarnation=life))
        for name, life in (("a", "one"), ("b", "two"))
    ]
    jobs = [pb.JobStatus(job_id="a", peers=peers)]
    if is_old is None:
        with pytest.raises(UsageError, match="--job-id"):
            begins_with_job(words.split(), jobs)
    else:
        assert begins_with_job(words.split(), jobs) is is_old


def test_a_wildcard_that_becomes_loopback_is_logged(caplog):
    with LighthouseServer(bind="[::]:0", security=Security()) as lighthouse:
        assert re.fullmatch(r"http://127\.0\.0\.1:\d+", lighthouse.address())
    assert [record.levelname for record in caplog.records if "insecure=True" in record.message] == ["WARNING"]


@pytest.mark.parametrize("name", ["started", "windowed", "last_outcome"])
def test_an_attribute_of_a_release_can_still_be_assigned(name):
    value = object()
    with lone_manager() as manager, pytest.MonkeyPatch.context() as patch:
        patch.setattr(manager, name, value)
        assert getattr(manager, name) is value
