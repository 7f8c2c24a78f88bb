"""A framework's saved state reaches a returning group. The oracle is the group that has stayed."""

import json
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support.small_loops import a_manager, backward, net, sgd, wrap

from lighthouse.common.messages import Head
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.resuming.saved_state import SavedState
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import Ended
from torchft_plus.core.state.errors import ModifiedInStepError
from torchft_plus.core.state.model.registry import StateRegistry, register_source
from torchft_plus.core.state.model.saved_source import Part, SavedSource


def source_of(state, registry, follows_replay=True, **named):
    parts = {"the state": Part(state.copy, state.update)}
    return SavedSource("saved", lambda: parts, registry.sources, follows_replay=follows_replay, **named)


def registered(state, registry=None):
    registry = registry or StateRegistry()
    register_source(registry, source := source_of(state, registry))
    return source


@dataclass
class Stage:
    name: str


def test_a_joiner_gets_the_values_of_the_boundary_with_their_types():
    state = {
        "number": np.float32(0.5),
        "array": np.arange(3),
        "set": {"a", "b"},
        "deque": deque([1], maxlen=2),
        "stage": Stage("first"),
        "tensor": torch.ones(2),
    }
    expected = repr(state | {"set": None})
    donor = registered(state)
    donor.keep()
    state["tensor"] += 1
    state["deque"].append(2)
    registered(received := {}).apply_values(json.loads(json.dumps(donor.capture_boundary().values)))
    assert repr(received | {"set": None}) == expected and received["set"] == {"a", "b"}


def test_a_large_tensor_is_copied_once_it_has_changed_within_a_step_and_prevents_a_replay():
    large = torch.zeros(1 << 19)
    donor = registered({"large": large})
    assert donor.obstacle_to_catch_up() and donor.has_changed()
    donor.keep()
    large += 1
    with pytest.raises(ModifiedInStepError):
        donor.capture_boundary()
    donor.release()
    donor.keep()
    large += 1
    (entry,) = donor.capture_boundary().entries.values()
    assert entry.local.unique().tolist() == [1]


def test_a_small_tensor_is_copied_on_any_device(monkeypatch):
    state = {"small": torch.zeros(2)}
    source = registered(state)
    with monkeypatch.context() as on_device:
        on_device.setattr(torch.Tensor, "is_cpu", False)
        source.keep()
    state["small"] += 1
    source.restore()
    assert state["small"].tolist() == [0, 0]


def test_a_copy_in_host_memory_gives_a_joiner_and_a_save_the_state_of_the_windows_start():
    large = torch.zeros(1 << 19)
    donor = source_of({"large": large}, StateRegistry(), follows_replay=False, copies_to_host=True)
    for _ in range(2):
        donor.release()
        donor.keep()
        (unchanged,) = donor.capture().entries.values()
        early = donor.capture_boundary()
        large += 1
    assert unchanged.tensor is large
    for captured in (early, donor.capture_boundary(), donor.capture()):
        (entry,) = captured.entries.values()
        assert entry.tensor.unique().tolist() == entry.local.unique().tolist() == [1]


def test_a_save_that_is_taken_over_copies_no_registered_tensor():
    registry, average = StateRegistry(), torch.zeros(1 << 19)
    registry.register_tensors("own", lambda: {"average": average}, advanced_by_optimizer=True)
    registered(state := {"average": average, "count": 1}, registry)
    point = RestorePoint(registry, Head(), {}, ())
    state["count"] = 2
    with point.objects_restored():
        assert state["count"] == 1
    assert state["count"] == 2 and state["average"] is average


def test_a_tensor_that_is_also_registered_is_not_sent_again():
    def with_average():
        registry, average = StateRegistry(), torch.zeros(1 << 19)
        registry.register_tensors("own", lambda: {"average": average}, advanced_by_optimizer=True)
        state = {"average": average.detach()}
        return registry, registered(state, registry), state, average

    registry, donor, _, _ = with_average()
    _, joiner, state, average = with_average()
    joiner.apply_values(donor.capture_boundary().values)
    assert not registry.obstacles_to_catch_up() and state["average"] is average


def test_a_save_that_is_taken_over_within_the_next_step_has_the_earlier_state():
    registry, state = StateRegistry(), {"count": 1}
    source = registered(state, registry)
    point = RestorePoint(registry, Head(), {}, ())
    source.keep()
    state["count"] = 2
    with point.objects_restored():
        assert state == {"count": 1}
    assert state == {"count": 2}
    source.restore()
    assert state == {"count": 1}


def counts(state, model):
    state["value"] += 1


def follows_weights(state, model):
    state["value"] += float(model[0].weight.detach().sum())


def follows_weights_in_a_late_tensor(state, model):
    state["value"] = state["value"] + model[0].weight.detach().sum().expand(1 << 13)


def is_a_timer(state, model):
    state["value"] += 1
    state["time"] = time.monotonic()


def becomes_unsendable(state, model):
    state["lock"] = threading.Lock()


def with_a_return(change):
    """Run two groups, of which one leaves and returns. Return the state of each as of the same step."""
    end = [10**6]

    def run(group, leaves_at=None):
        manager, model, state = a_manager(lighthouse, group), net(), {"value": 0}
        try:
            wrapped, optimizer = wrap(manager, model), sgd(manager, model)
            SavedState(job_of(manager), source_of(state, manager.state)).register()
            while manager.current_step() < (leaves_at or end[0]):
                manager.start_quorum()
                optimizer.zero_grad()
                change(state, model)
                backward(wrapped, 0.01 + group)
                optimizer.step()
                if group and not leaves_at and manager.last_outcome.contributed:
                    end[0] = min(end[0], manager.current_step() + 3)
                time.sleep(0.01)
        finally:
            manager.shutdown()
        return state["value"]

    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=2) as lighthouse,
        ThreadPoolExecutor(1) as pool,
    ):
        staying = pool.submit(run, 0)
        try:
            run(1, leaves_at=3)
            return run(1), staying.result(60)
        finally:
            end[0] = 0


@pytest.fixture
def events(monkeypatch, tmp_path):
    def read(kind):
        lines = [line for path in tmp_path.glob("*.jsonl") for line in path.read_text().splitlines()]
        return [event for event in map(json.loads, lines) if event["kind"] == kind]

    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    monkeypatch.setenv("TORCHFT_PLUS_DIGEST_EVERY", "1")
    return read


@pytest.fixture
def late_tensors(monkeypatch):
    """A download takes several steps."""
    begin_load = StateRegistry.begin_load
    monkeypatch.setattr(StateRegistry, "begin_load", lambda *given: begin_load(*given) or time.sleep(1))


@pytest.mark.slow
@pytest.mark.usefixtures("late_tensors")
@pytest.mark.parametrize(
    ("change", "replays", "is_rejected"),
    [
        (counts, True, False),
        (follows_weights, False, True),
        (is_a_timer, False, True),
        (follows_weights_in_a_late_tensor, False, False),
    ],
)
def test_a_returning_group_ends_with_the_state_of_the_other(events, change, replays, is_rejected):
    torch.testing.assert_close(*with_a_return(change), rtol=0, atol=0)
    assert bool(events("caught_up")[-1]["recorded_steps"]) == replays
    assert bool(events("replay_rejected")) == is_rejected and not events("divergence")


@pytest.mark.slow
@pytest.mark.policy("state_not_restored")
def test_a_value_that_can_no_longer_be_sent_keeps_a_returning_group_out(events):
    with pytest.raises(Ended) as ended:
        with_a_return(becomes_unsendable)
    assert ended.value.code == 80 and "lock is a _thread" in ended.value.reason
