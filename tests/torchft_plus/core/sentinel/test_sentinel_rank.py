"""One rank's sentinel on real tensors: what it digests, when, and what it leaves out."""

from __future__ import annotations

import time
import weakref
from typing import Any

import pytest
import torch
from torch import nn

from lighthouse.common.messages import Head
from torchft_plus.core.sentinel import shared
from torchft_plus.core.sentinel.decision import LAYOUT
from torchft_plus.core.sentinel.sentinel import Sentinel
from torchft_plus.core.sentinel.slices import DEFAULT_SLICES, slice_of
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.sources import ModuleSource, OptimizerSource
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.state import StateRegistry


class Rank:
    """A registry with a model, a buffer, an optimizer and a schedule, and its sentinel."""

    def __init__(self, every: int | None = 1, width: int = 40) -> None:
        torch.manual_seed(1)
        self.model = nn.Sequential(nn.Linear(width, width), nn.BatchNorm1d(width))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.9)
        self.registry = StateRegistry()
        self.registry.register_module("model", self.model)
        self.registry.register_optimizer("optimizer", self.optimizer)
        self.registry.register_values("scheduler", self.scheduler.state_dict, self.scheduler.load_state_dict)
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.sentinel = Sentinel(
            self.registry, every, False, lambda kind, **fields: self.events.append((kind, fields))
        )
        self.step = 0
        self.width = width

    def train(self, steps: int = 1, slices: int = 1) -> None:
        """Commit ``steps`` steps: begin, forward and backward, post, update."""
        for _ in range(steps):
            generator = torch.Generator().manual_seed(self.step)
            self.model(torch.randn(8, self.width, generator=generator)).square().sum().backward()
            self.sentinel.before_update()
            with self.sentinel.applying():
                self.optimizer.step()
            self.optimizer.zero_grad()
            self.scheduler.step()
            self.step += 1
            self.sentinel.step_begins(Head(self.step, 9), slices)

    def said(self) -> pb.RankPosted:
        report = pb.RankPosted()
        assert self.sentinel._hasher.drain(20)
        self.sentinel.fill(report)
        return report

    def last(self) -> pb.SliceDigest | None:
        digests = self.said().evidence.digests
        return digests[-1] if digests and digests[-1].step == self.step else None

    def parts(self, label: pb.SliceDigest | None = None) -> dict[str, int]:
        self.sentinel.retry(pb.RetryCommand(inspect=label or self.last()))
        evidence = self.said().evidence
        return dict(zip(evidence.names, evidence.parts, strict=True))


def flip(tensor: torch.Tensor) -> None:
    tensor.detach().reshape(-1).view(torch.uint8).numpy()[-1] ^= 1


@pytest.mark.parametrize("width", [40, 700])
def test_equal_ranks_report_equal_digests_and_a_flip_is_named(width: int) -> None:
    """The larger one is digested by the thread, the smaller one at once."""
    for name, tensor_of in {
        "model/0.weight": lambda rank: rank.model[0].weight,
        "optimizer/0/exp_avg_sq": lambda rank: rank.optimizer.state[rank.model[0].weight]["exp_avg_sq"],
        "model/1.running_var": lambda rank: rank.model[1].running_var,
    }.items():
        one, other = Rank(width=width), Rank(width=width)
        one.train(2)
        other.train(2)
        assert one.last() == other.last() is not None
        flip(tensor_of(other))
        for rank in (one, other):
            rank.sentinel._last = None  # as if the flip had come before the step began
            rank.sentinel.step_begins(Head(rank.step, 9), 1)
        ours, theirs = one.last(), other.last()
        assert ours is not None and theirs is not None
        assert ours.digest != theirs.digest and ours.layout == theirs.layout
        a, b = one.parts(ours), other.parts(theirs)
        assert [part for part in a if a[part] != b[part]] == [name] and LAYOUT in a
        one.sentinel.close(), other.sentinel.close()


def test_every_tensor_is_found_within_n_commits_wherever_its_bit_flips() -> None:
    slices = 5
    rank = Rank(every=slices)
    rank.train(2, slices)
    names: set[str] = set()
    for _ in range(slices):
        rank.train(1, slices)
        digest = rank.last()
        if digest is not None:
            assert digest.slice == slice_of(rank.step, slices)
            names |= {name.split(" from ")[0] for name in rank.parts(digest)}
    registered = {name for name, entry in rank.registry.snapshot().entries if entry.shared}
    assert names >= registered and "plain values of scheduler" in names
    rank.sentinel.close()


def test_buffers_changed_by_a_forward_are_digested_as_before_it() -> None:
    ranks = [Rank(), Rank()]
    for rank in ranks:
        rank.train(2)
    ranks[1].model(torch.randn(8, 40))  # another batch: its statistics are reduced with the step
    assert ranks[0].last() == ranks[1].last()
    assert ranks[0].parts() == ranks[1].parts()


def test_weights_that_are_moved_while_they_are_read_are_not_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    from torchft_plus.core.sentinel import hasher

    rank = Rank(width=700)
    rank.train(1)
    rank.said()  # The digest of this step must not move the weights under the next backward.
    original = hasher.host_digest

    def slow(data: Any) -> int:
        with torch.no_grad():
            rank.model[0].weight.add_(1)
        return original(data)

    monkeypatch.setattr(hasher, "host_digest", slow)
    rank.train(1)
    assert rank.last() is None
    monkeypatch.undo()
    rank.train(1)
    assert rank.last() is not None
    rank.sentinel.close()


def test_a_pause_during_a_digest_does_not_end_the_divergence_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Time runs 1,000 times as fast for the wait, so the digest takes 150 s."""
    from torchft_plus.core.sentinel import hasher

    digest, drain = hasher.host_digest, hasher.Hasher.drain
    rank = Rank(width=700)
    with monkeypatch.context() as patch:
        patch.setattr(hasher.Hasher, "drain", lambda self, limit_s: drain(self, limit_s / 1000))
        pauses = [0.15]
        patch.setattr(
            hasher, "host_digest", lambda data: time.sleep(pauses.pop() if pauses else 0) or digest(data)
        )
        rank.train(1)
        rank.sentinel.before_update()
    assert not pauses and [kind for kind, _ in rank.events] == ["digest"]
    rank.sentinel.close()


def test_a_step_left_half_applied_is_not_digested() -> None:
    rank = Rank()
    rank.train(2)
    with pytest.raises(RuntimeError), rank.sentinel.applying():
        with torch.no_grad():
            rank.model[0].weight.add_(1)
        raise RuntimeError
    rank.said()
    rank.step += 1
    before = len(rank.events)
    rank.sentinel.step_begins(Head(rank.step, 9), 1)
    rank.sentinel.whole(Head(rank.step, 9))
    assert rank.last() is None and len(rank.events) == before
    rank.train(1)
    assert rank.last() is not None


def test_no_final_digest_is_made_while_an_exception_propagates() -> None:
    rank = Rank(every=None)
    rank.train(2, slices=0)
    try:
        raise RuntimeError
    except RuntimeError:
        rank.sentinel.whole(Head(rank.step, 9))
    assert not rank.events
    rank.sentinel.whole(Head(rank.step, 9))
    rank.sentinel.whole(Head(rank.step, 9))
    assert [kind for kind, _ in rank.events] == ["digest"]


def test_the_final_digest_equals_the_digest_of_that_step() -> None:
    rank, other = Rank(every=1), Rank(every=None)
    rank.train(3)
    other.train(3, slices=0)
    rank.said()
    other.sentinel.whole(Head(3, 9))
    assert rank.events[-1] == other.events[-1]
    rank.sentinel.whole(Head(3, 9))
    assert len(rank.events) == 3, "it is not said twice"


def test_a_reset_drops_pending_digests() -> None:
    rank = Rank()
    rank.train(2)
    assert rank.said().evidence.digests
    rank.sentinel.reset()
    assert not rank.said().evidence.digests


def test_a_failing_callable_disables_the_sentinel_but_not_the_run() -> None:
    rank = Rank()
    broken = False

    def save() -> dict[str, torch.Tensor]:
        if broken:
            raise OSError("no room")
        return {"x": torch.ones(3)}

    rank.registry.register_state_dict("user", save, lambda state: None)
    rank.train(2)
    assert rank.last() is not None
    broken = True
    rank.train(1)
    assert rank.events[-1][0] == "not_compared" and "no room" in rank.events[-1][1]["reason"]
    report = rank.said()
    assert not report.evidence.digests and not report.evidence.options and not report.digest_slices
    rank.train(1)


def test_state_that_cannot_be_sent_is_refused_and_does_not_switch_the_sentinel_off() -> None:
    rank, values = Rank(), {}
    rank.registry.register_values("user", lambda: values, values.update)
    rank.train(2)
    values["late"] = object()
    with pytest.raises(StateError, match="late"):
        rank.train(1)


def test_a_disabled_sentinel_reports_nothing() -> None:
    rank = Rank(every=0)
    rank.train(2)
    assert rank.said() == pb.RankPosted()


def test_local_state_is_not_digested() -> None:
    digests: list[int] = []
    for own in (1.0, 2.0):
        rank = Rank()
        tensor = torch.full((5,), own)
        rank.registry.register_tensors("own", lambda tensor=tensor: {"x": tensor}, shared=False)
        rank.registry.register_values("mine", lambda own=own: own, lambda _: None, shared=False)
        rank.registry.register_values("torchft_plus", lambda own=own: {"positions": own}, lambda _: None)
        rank.train(2)
        last = rank.last()
        assert last is not None
        digests.append(last.digest)
    assert digests[0] == digests[1]


def test_a_learning_rate_that_is_a_tensor_is_digested() -> None:
    ranks = [Rank(), Rank()]
    for rank, lr in zip(ranks, (0.1, 0.2), strict=True):
        rank.optimizer.param_groups[0]["lr"] = torch.tensor(lr)
        rank.sentinel.step_begins(Head(3, 9), 1)
        rank.step = 3
    a, b = ranks[0].parts(), ranks[1].parts()
    assert [part for part in a if a[part] != b[part]] == ["optimizer group 0 lr"]


def test_a_tensor_registered_later_is_covered_from_the_next_cycle() -> None:
    rank = Rank(every=3)
    rank.train(3, 3)
    layout = rank.sentinel._shared.layout
    tensor = torch.ones(3)
    rank.registry.register_tensors("late", lambda: {"x": tensor})
    rank.train(1, 3)
    assert rank.sentinel._shared.layout is layout
    rank.train(2, 3)
    assert rank.sentinel._shared.layout is not layout and rank.step % 3 == 0


def test_the_default_slice_count_is_proposed_in_the_first_step() -> None:
    assert Rank(every=None).said().digest_slices == DEFAULT_SLICES
    assert Rank(every=7).said().digest_slices == 7


@pytest.fixture
def small_units(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives every slice a part of the small model."""
    monkeypatch.setattr(shared, "HOST_UNIT_BYTES", 1024)


@pytest.mark.usefixtures("small_units")
@pytest.mark.parametrize("flipped_after", range(1, DEFAULT_SLICES + 2))
def test_by_default_a_flip_shows_within_ten_steps_even_if_its_digest_is_late(flipped_after: int) -> None:
    """The bit flips just after a boundary's digest, so it belongs to the next step."""
    ranks = [Rank(every=None), Rank(every=None)]
    for rank in ranks:
        rank.model[0].weight.register_hook(torch.zeros_like)  # The flip must not spread to other slices.
        rank.train(flipped_after, DEFAULT_SLICES)
    moment = ranks[1].optimizer.state[ranks[1].model[0].weight]["exp_avg_sq"]
    moment.view(torch.int32).numpy()[17, 3] ^= 1 << 29
    while ranks[0].last() == ranks[1].last():
        for rank in ranks:
            rank.train(1, DEFAULT_SLICES)
        latest_vote = ranks[0].step + 2
        assert latest_vote - (flipped_after + 1) <= 10
    ours, theirs = (rank.parts() for rank in ranks)
    assert [name.split(" ")[0] for name in ours if ours[name] != theirs[name]] == ["optimizer/0/exp_avg_sq"]


@pytest.mark.usefixtures("small_units")
def test_later_cycles_neither_capture_the_model_nor_look_up_its_weights(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rank = Rank(every=None)
    rank.train(DEFAULT_SLICES + 1, DEFAULT_SLICES)
    looked_up: list[str] = []
    local_tensor = shared.local_tensor
    monkeypatch.setattr(
        shared, "local_tensor", lambda tensor, name: looked_up.append(name) or local_tensor(tensor, name)
    )
    for source in (ModuleSource, OptimizerSource):
        monkeypatch.setattr(source, "capture", lambda _: pytest.fail("captured"))
    rank.train(DEFAULT_SLICES, DEFAULT_SLICES)
    buffers = {f"model/{name}" for name, _ in rank.model.named_buffers()}
    assert {name for name in looked_up if not name.startswith("plain values")} == buffers
    assert rank.last() is not None and not rank.events


def _replace_memory(rank: Rank) -> None:
    rank.model[0].weight.data = rank.model[0].weight.data + 1


def _transpose_memory(rank: Rank) -> None:
    rank.model[0].weight.data = rank.model[0].weight.data.t()


def _replace_moment(rank: Rank) -> None:
    rank.optimizer.state[rank.model[0].weight]["exp_avg"] = torch.ones(40, 40)


def _reorder_moments(rank: Rank) -> None:
    state = rank.optimizer.state[rank.model[0].weight]
    state["exp_avg"] = state.pop("exp_avg")


def _add_counter(rank: Rank) -> None:
    rank.optimizer.state[rank.model[0].weight]["counter"] = 3


@pytest.mark.parametrize(
    "change", [_replace_memory, _transpose_memory, _replace_moment, _reorder_moments, _add_counter]
)
def test_remembered_addresses_follow_the_state(change: Any) -> None:
    rank = Rank()
    rank.train(2)
    change(rank)
    head = Head(2, 9)
    fresh = Sentinel(rank.registry, 1, False, lambda kind, **fields: None)
    assert rank.sentinel.digests_for_save(head) == fresh.digests_for_save(head) is not None


def test_a_replaced_tensor_is_not_kept_alive() -> None:
    rank = Rank()
    rank.train(3)
    moment = weakref.ref(rank.optimizer.state[rank.model[0].weight]["exp_avg"])
    _replace_moment(rank)
    assert moment() is None


@pytest.mark.usefixtures("small_units")
def test_the_vote_after_a_save_gets_a_digest_of_the_whole_state() -> None:
    rank = Rank(every=None)
    rank.train(2, DEFAULT_SLICES)
    before = rank.sentinel.digests_for_save(Head(2, 9))
    flip(rank.model[1].running_var)
    after = rank.sentinel.digests_for_save(Head(2, 9))
    assert before is not None and after is not None
    assert before.steady == after.steady and before.whole != after.whole, "a forward may change a buffer"
    rank.train(2, DEFAULT_SLICES)
    labels = [(digest.step, digest.slices) for digest in rank.said().evidence.digests]
    assert labels[1:] == [(3, DEFAULT_SLICES), (3, 1), (4, DEFAULT_SLICES)]
