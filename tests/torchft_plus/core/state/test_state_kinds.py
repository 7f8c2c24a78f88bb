"""A joiner that has fetched unusual state continues exactly like a process that was never interrupted."""

import collections
import dataclasses
import enum
import random
import threading

import numpy as np
import pytest
import torch
import torch.distributed as dist
from state_replicas import apply, fetch, head_at, serve
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor

from torchft_plus.state import CatchUp, StateError, StateRegistry, StateServer


class Replica:
    def __init__(self, seed, make_model, make_optimizer, **options):
        torch.manual_seed(seed)
        self.model = make_model()
        self.optimizer = make_optimizer(list(self.model.parameters()))
        self.registry = StateRegistry()
        self.registry.register_module("model", self.model, **options)
        self.registry.register_optimizer("optimizer", self.optimizer)

    def begin(self, step):
        self.registry.check(step)
        self.registry.movement.boundary(applied=True)
        self.registry.movement.begin(catching_up=False, replayed=False)

    def backward(self, step):
        self.optimizer.zero_grad()
        self.model(
            torch.randn(5, 4, generator=torch.Generator().manual_seed(step))
        ).square().mean().backward()

    def update(self):
        self.registry.movement.before_step()
        self.optimizer.step()
        self.registry.movement.after_step()

    def train(self, steps):
        for step in steps:
            self.begin(step)
            self.backward(step)
            self.update()
        self.begin(step + 1)
        return self


def transfer(donor, joiner):
    server = StateServer(donor)
    try:
        serve(server, head_at(3))
        apply(joiner, fetch(joiner, head_at(3), server.address))
    finally:
        server.close()


def assert_same_weights(one, other):
    for mine, theirs in zip(one.model.parameters(), other.model.parameters(), strict=True):
        assert torch.equal(
            *(each.to_local() if isinstance(each, DTensor) else each for each in (mine, theirs))
        )


def linear():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2))


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


# --- optimizers ---


class Paged(torch.optim.SGD):
    """Allocates its state as the paged optimizers of bitsandbytes do, and cannot step with any other memory."""

    def __init__(self, parameters):
        super().__init__(parameters, lr=0.05, momentum=0.9)
        self.is_paged, self.allocations = True, 0

    def get_state_buffer(self, parameter, dtype=torch.float32):
        self.allocations += 1
        buffer = torch.zeros(parameter.shape, dtype=dtype)
        buffer.is_paged = True
        return buffer

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if not self.state[parameter]:
                self.state[parameter]["momentum_buffer"] = self.get_state_buffer(parameter)
            assert self.state[parameter]["momentum_buffer"].is_paged
        super().step()


def test_a_paged_optimizer_allocates_its_state_itself_and_only_once():
    donor, joiner = Replica(0, linear, Paged).train(range(3)), Replica(1, linear, Paged)
    for _ in range(2):  # Managed memory is never freed.
        transfer(donor.registry, joiner.registry)
    assert_same_weights(donor.train(range(3, 6)), joiner.train(range(3, 6)))
    assert joiner.optimizer.allocations == donor.optimizer.allocations == 4


class Packed(torch.Tensor):
    def __new__(cls, codes, scale, levels):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)

    def __init__(self, codes, scale, levels):
        self.codes, self.scale, self.levels = codes, scale, levels

    def __tensor_flatten__(self):
        return ["codes", "scale"], (self.levels, self.scale.dtype)

    @staticmethod
    def __tensor_unflatten__(parts, context, size, stride):
        return Packed(parts["codes"], parts["scale"], context[0])

    @classmethod
    def __torch_dispatch__(cls, function, types, arguments, named=None):
        if function in (
            torch.ops.aten.detach.default,
            torch.ops.aten.alias.default,
            torch.ops.aten.view.default,
        ):
            return Packed(arguments[0].codes, arguments[0].scale, arguments[0].levels)
        raise NotImplementedError(function)


class Phase(enum.Enum):
    EVEN = 1
    ODD = 2


Pair = collections.namedtuple("Pair", "mean count")


@dataclasses.dataclass(slots=True)
class Statistics:
    norms: collections.deque
    phase: Phase
    pair: Pair


class Projector:
    def __init__(self, owner):
        self.owner, self.uses, self.basis = owner, 0, None


def packed(optimizer, parameter, state):
    gradient = parameter.grad
    old = state.setdefault(
        "packed", Packed(torch.zeros_like(gradient, dtype=torch.int8), torch.zeros(()), 100)
    )
    momentum = 0.9 * old.codes * old.scale + gradient
    old.scale.copy_(momentum.abs().max() / old.levels)
    old.codes.copy_((momentum / old.scale).round())
    return momentum


def objects(optimizer, parameter, state):
    shared = optimizer.state["global"].setdefault("projector", Projector(optimizer))
    projector = state.setdefault("projector", shared)
    projector.uses += 1
    if projector.basis is None:
        projector.basis = parameter.grad.mean()
    return parameter.grad * (1 + projector.basis + shared.uses / 50) * len(projector.owner.param_groups)


def values(optimizer, parameter, state):
    if not state:
        state["statistics"] = Statistics(collections.deque(maxlen=3), Phase.EVEN, Pair(np.float32(0), 0))
        state["seen"], state["counts"] = set(), collections.defaultdict(int)
        state["noise"] = torch.Generator().manual_seed(1), random.Random(2), np.random.default_rng(3)
        state["large"] = np.zeros((100, 100), order="F")
    statistics, (of_torch, of_python, of_numpy) = state["statistics"], state["noise"]
    statistics.norms.append(parameter.grad.norm())
    statistics.phase = Phase.ODD if statistics.phase is Phase.EVEN else Phase.EVEN
    statistics.pair = Pair(statistics.pair.mean + np.float32(0.1), statistics.pair.count + 1)
    state["seen"].add(statistics.pair.count)
    state["counts"][statistics.pair.count] += 1
    state["large"][0, 1] += of_numpy.random()
    noise = float(torch.rand((), generator=of_torch)) + of_python.random() + float(state["large"][0, 1])
    scale = sum(statistics.norms) + statistics.phase.value + float(statistics.pair.mean) + noise
    return parameter.grad * scale / (len(state["seen"]) + len(state["counts"]))


def views(optimizer, parameter, state):
    if not state:
        state["flat"] = torch.zeros(2, *parameter.shape)
        state["first"], state["second"] = state["flat"]
        state["weights"] = parameter.detach()
    state["first"].add_(parameter.grad)
    state["second"].add_(state["weights"], alpha=0.01)
    return state["flat"].sum(0)


def sparse(optimizer, parameter, state):
    top = (parameter.grad * (parameter.grad > 0)).to_sparse()
    state["sum"] = state["sum"] + top if state else top
    return state["sum"].to_dense()


class ByRule(torch.optim.Optimizer):
    def __init__(self, parameters, rule):
        super().__init__(parameters, {"lr": 0.02, "rule": rule})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(group["rule"](self, parameter, self.state[parameter]), alpha=group["lr"])


class Counting(torch.optim.Optimizer):
    """Has a counter and a lock outside of what torch saves, and float64 state that ``load_state_dict`` would round."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.02})
        self.count = 0

    @torch.no_grad()
    def step(self):
        self.count += 1
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state.setdefault("lock", threading.Lock())
            state["sum"] = state.get("sum", 1e-3) + parameter.grad.double() / 3
            parameter.sub_((state["sum"] * 1e6).frac().float() / self.count, alpha=self.param_groups[0]["lr"])

    def state_dict(self):
        saved = super().state_dict()
        saved["state"] = {index: {"sum": state["sum"]} for index, state in saved["state"].items()}
        return saved | {"count": self.count, "by id": {id(one): 1 for one in self.state}}

    def load_state_dict(self, saved):
        self.count = saved.pop("count")
        assert saved.pop("by id").keys() == {id(one) for one in self.param_groups[0]["params"]}
        super().load_state_dict(saved)


def hooked(parameters):
    optimizer = ByRule(parameters, lambda self, parameter, _: parameter.grad / self.count)
    optimizer.count = 0
    optimizer.register_step_pre_hook(lambda self, *_: setattr(self, "count", self.count + 1))
    optimizer.register_state_dict_post_hook(lambda self, saved: saved | {"count": self.count})
    optimizer.register_load_state_dict_pre_hook(lambda self, saved: setattr(self, "count", saved["count"]))
    return optimizer


class Wrapper(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.inner = torch.optim.AdamW(self.param_groups, lr=0.02)

    def step(self):
        self.inner.step()


OPTIMIZERS = {
    **{
        rule.__name__: lambda ps, rule=rule: ByRule(ps, rule)
        for rule in (packed, objects, values, views, sparse)
    },
    "override": Counting,
    "hooks": hooked,
    "wrapper": Wrapper,
}


def assert_catches_up(make_model, make_optimizer):
    donor, joiner = (
        Replica(0, make_model, make_optimizer).train(range(3)),
        Replica(1, make_model, make_optimizer),
    )
    assert donor.registry.obstacles_to_catch_up() == ()
    server, catch_up = StateServer(donor.registry), CatchUp(joiner.registry, 1 << 20)
    serve(server, head_at(3))
    catch_up.begin(head_at(3))
    report = fetch(joiner.registry, head_at(3), server.address)
    server.close()
    assert catch_up.take_values(0)
    for step in (3, 4):
        donor.train([step])
        for mine, theirs in zip(joiner.model.parameters(), donor.model.parameters(), strict=True):
            mine.grad = theirs.grad.clone()
        catch_up.record([joiner.optimizer], head_at(step + 1))
    assert catch_up.replay(report)
    assert joiner.registry.digest() == donor.registry.digest()
    assert_same_weights(joiner.train(range(5, 9)), donor.train(range(5, 9)))
    transfer(donor.train([9]).registry, joiner.registry)  # This time the joiner has state to overwrite.
    assert_same_weights(joiner.train(range(10, 12)), donor.train(range(10, 12)))
    assert joiner.registry.digest() == donor.registry.digest()


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_optimizers_with_unusual_state_catch_up(kind):
    assert_catches_up(linear, OPTIMIZERS[kind])


@pytest.fixture
def one_rank():
    dist.init_process_group("gloo", rank=0, world_size=1, store=dist.HashStore())
    yield
    dist.destroy_process_group()


def test_zero_catches_up(one_rank):
    assert_catches_up(
        linear, lambda parameters: ZeroRedundancyOptimizer(parameters, torch.optim.AdamW, lr=0.02)
    )


def test_a_subclass_within_a_dtensor_catches_up(one_rank):
    mesh = init_device_mesh("cpu", (1,))

    def rule(optimizer, parameter, state):
        if not state:
            local = Packed(torch.zeros(parameter.shape, dtype=torch.int8), torch.zeros(()), 100)
            state["packed"] = DTensor(local, parameter._spec, requires_grad=False)
        scale = state["packed"]._local_tensor.scale.add_(0.25)
        return parameter.grad * float(scale)

    assert_catches_up(lambda: fully_shard(linear(), mesh=mesh), lambda parameters: ByRule(parameters, rule))


def test_the_digest_covers_state_added_by_an_override():
    replica = Replica(0, linear, Counting).train(range(2))
    before = replica.registry.digest()
    replica.optimizer.count += 1
    assert replica.registry.digest() != before


@pytest.mark.parametrize(
    "made", [threading.Lock, lambda: lambda: 0, lambda: np.array([None]), threading.Event]
)
def test_lazy_state_that_cannot_be_carried_is_refused_after_the_first_step(made):
    def rule(optimizer, parameter, state):
        state["helper"] = made()
        return parameter.grad

    replica = Replica(0, linear, lambda parameters: ByRule(parameters, rule))
    with pytest.raises(StateError, match=r"optimizer/0/helper is a .* neither a tensor nor a plain value"):
        replica.train([0])


def test_registered_tensors_that_appear_later_are_refused():
    registry, tensors = StateRegistry(), {}
    registry.register_tensors("average", lambda: tensors)
    registry.check(0)
    tensors["weight"] = torch.zeros(2)
    with pytest.raises(StateError, match="'average/weight' was missing before the first step"):
        registry.check(1)


# --- tensors ---


class Tagged(torch.Tensor):
    pass


NUMBERS = torch.arange(120.0).reshape(2, 3, 4, 5)
TENSORS = {
    "channels last": lambda: NUMBERS.contiguous(memory_format=torch.channels_last),
    "channels last 1x1": lambda: NUMBERS[:, :, :1, :1].clone().to(memory_format=torch.channels_last),
    "transposed": lambda: NUMBERS.clone().transpose(0, 3),
    "sliced": lambda: NUMBERS.clone()[:, :, ::2],
    "one of a column": lambda: NUMBERS.clone()[0, 0, :1, 0],
    "expanded": lambda: torch.arange(3.0)[:, None].expand(3, 4),
    "0-dim": lambda: torch.tensor(3, dtype=torch.int16),
    "empty": lambda: torch.zeros(0, 3),
    "complex": lambda: torch.complex(NUMBERS, NUMBERS).conj(),
    "requires grad": lambda: NUMBERS.clone().requires_grad_(),
    "parameter": lambda: nn.Parameter(NUMBERS.clone()),
    "subclass": lambda: NUMBERS.clone().as_subclass(Tagged),
    "uncoalesced": lambda: torch.sparse_coo_tensor([[1, 1, 0]], [1.0, 2.0, 3.0], (4,), check_invariants=True),
    "csr": lambda: torch.eye(3).to_sparse_csr(),
}


def properties(tensor):
    memory = tensor.stride() if tensor.layout is torch.strided else tensor._nnz()
    return type(tensor), tensor.dtype, tensor.shape, tensor.layout, tensor.requires_grad, memory


@pytest.mark.parametrize("has_own", [False, True])
@pytest.mark.parametrize("kind", TENSORS)
def test_a_tensor_arrives_with_its_properties_and_values(kind, has_own):
    sent, received = TENSORS[kind](), {}
    own = {"tensor": torch.zeros(sent.shape, dtype=sent.dtype)} if has_own else {}
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_state_dict("user", lambda: {"tensor": sent}, print)
    joiner.register_state_dict("user", lambda: own, received.update)
    transfer(donor, joiner)
    assert properties(received["tensor"]) == properties(sent)
    assert torch.equal(received["tensor"].to_dense(), sent.to_dense())


@pytest.mark.parametrize("same_at_donor", [False, True])
def test_tensors_are_aliased_only_if_they_are_aliased_on_the_donor(same_at_donor):
    first, own, received = torch.ones(3), torch.zeros(3), {}
    sent = {"a": first, "b": first if same_at_donor else 2 * first}
    donor, joiner = StateRegistry(), StateRegistry()
    donor.register_state_dict("user", lambda: sent, print)
    joiner.register_state_dict(
        "user", lambda: {"a": own, "b": own.clone() if same_at_donor else own}, received.update
    )
    transfer(donor, joiner)
    assert (received["a"] is received["b"]) == same_at_donor
    assert all(torch.equal(received[key], sent[key]) for key in sent)


# --- modules ---


class Gain(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls, self.peak = 0, torch.zeros(())

    def forward(self, inputs):
        self.calls += 1
        self.peak.add_(inputs.detach().abs().max())
        return inputs * self.calls / (1 + self.peak)


class WithExtraState(Gain):
    def get_extra_state(self):
        return {"calls": self.calls, "peak": self.peak}

    def set_extra_state(self, state):
        self.calls, self.peak = state["calls"], state["peak"]


class WithOverride(Gain):
    """Also saves its weight rounded."""

    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(2, 2)

    def forward(self, inputs):
        return super().forward(self.inner(inputs))

    def state_dict(self):
        return {"rounded": self.inner.weight.bfloat16(), "calls": self.calls, "peak": self.peak}

    def load_state_dict(self, saved):
        self.inner.weight.data.copy_(saved["rounded"])
        self.calls, self.peak = saved["calls"], saved["peak"]


def with_hooks():
    def save(module, saved, prefix, _):
        if module.calls:
            saved[prefix + "gain"] = (module.calls, module.peak)

    def load(module, saved, prefix, *_):
        module.calls, module.peak = saved.pop(prefix + "gain")

    module = Gain()
    module.register_state_dict_post_hook(save)
    module.register_load_state_dict_pre_hook(load)
    return module


@pytest.mark.parametrize("make", [WithExtraState, WithOverride, with_hooks])
def test_a_joiner_gets_extra_state_as_it_was_before_the_forward(make):
    def make_model():
        return linear().append(make())

    donor, joiner = Replica(0, make_model, sgd).train(range(3)), Replica(1, make_model, sgd)
    digest = donor.registry.digest()
    donor.backward(3)
    transfer(donor.registry, joiner.registry)
    donor.update()
    assert joiner.registry.digest() == digest
    assert_same_weights(joiner.train(range(3, 6)), donor.train(range(4, 6)))
    assert list(donor.registry.movement.outside) == ["model.state_dict"], "a replay would not advance it"
    donor.model[-1].calls += 1
    donor.begin(6)
    assert donor.registry.digest() != joiner.registry.digest()


def test_extra_state_may_be_declared_local():
    def make():
        return Replica(0, lambda: linear().append(WithExtraState()), sgd, local_buffers=["2._extra_state"])

    donor, joiner = make().train(range(3)), make()
    transfer(donor.registry, joiner.registry)
    assert joiner.model[-1].calls == 3
    joiner.model[-1].calls += 1
    assert joiner.registry.digest() == donor.registry.digest()
    assert donor.registry.obstacles_to_catch_up() == ()


def test_extra_state_that_changes_and_cannot_be_loaded_is_refused():
    class SaveOnly(Gain):
        def get_extra_state(self):
            return self.calls

    with pytest.raises(StateError, match=r"SaveOnly.*define set_extra_state"):
        Replica(0, lambda: linear().append(SaveOnly()), sgd).train(range(2))


def test_buffers_that_are_created_or_grow_later_arrive():
    def make():
        module, registry = nn.Module(), StateRegistry()
        module.register_buffer("filled", None)
        module.register_buffer("grown", torch.zeros(1))
        module.register_buffer("cleared", torch.zeros(1))
        registry.register_module("model", module)
        registry.check(0)
        return module, registry

    (module, donor), (other, joiner) = make(), make()
    module.filled, module.grown, module.cleared = torch.ones(2), torch.arange(3), None
    module.register_buffer("added", torch.ones(4))
    donor.check(1)
    transfer(donor, joiner)
    torch.testing.assert_close(other.state_dict(), module.state_dict(), rtol=0, atol=0)


def test_parameters_and_buffers_that_consist_of_parts_arrive_in_place():
    def make(number):
        module, registry = nn.Module(), StateRegistry()
        codes = torch.full((3,), number, dtype=torch.int8)
        module.frozen = nn.Parameter(Packed(codes, torch.ones(()), 100), requires_grad=False)
        module.register_buffer("graph", torch.eye(2).mul(number).to_sparse())
        registry.register_module("model", module)
        registry.movement.begin(catching_up=False, replayed=False)
        return module, registry

    (_, donor), (module, joiner) = make(1), make(2)
    transfer(donor, joiner)
    assert module.frozen.codes.tolist() == [1, 1, 1]
    assert torch.equal(module.graph.to_dense(), torch.eye(2))


@pytest.mark.slow
def test_wrappers_and_hooks_that_add_no_state_keep_the_replay(one_rank):
    mesh, calls = init_device_mesh("cpu", (1,)), []

    def rename(module, saved, prefix, _):
        calls.append(module)
        for key in list(saved):
            saved[f"renamed.{key}"] = saved.pop(key).bfloat16()

    def make_model():
        model = linear()
        model[0] = checkpoint_wrapper(model[0])
        model[1].register_state_dict_post_hook(rename)
        return fully_shard(model, mesh=mesh)

    assert_catches_up(make_model, sgd)
    replica = Replica(0, make_model, sgd).train(range(9))
    calls.clear()
    replica.train(range(9, 15)).registry.digest()
    assert calls == []
    stock = StateRegistry()
    stock.register_module("model", torch.compile(fully_shard(checkpoint_wrapper(linear()), mesh=mesh)))
    assert list(stock.sources) == ["model"]


def test_a_scripts_own_load_function_does_not_alter_a_registered_optimizer():
    """torch's ``load_state_dict`` casts state to the parameter's dtype and drops the ``maxlen`` of a deque."""
    donor, joiner = (Replica(seed, linear, sgd) for seed in (1, 2))
    for one in (donor, joiner):
        one.registry.register_state_dict("user", one.optimizer.state_dict, one.optimizer.load_state_dict)
    exact = torch.tensor([1 + 2**-40], dtype=torch.float64)
    donor.optimizer.state[next(donor.model.parameters())].update(
        sum=exact, recent=collections.deque([1], maxlen=3)
    )
    transfer(donor.registry, joiner.registry)
    state = joiner.optimizer.state[next(joiner.model.parameters())]
    assert state["recent"].maxlen == 3 and state["sum"].tolist() == exact.tolist()


@pytest.mark.parametrize("name", ["a script", "user"], ids=["loaded first", "loaded last"])
def test_a_scripts_own_state_dict_of_an_optimizer_with_empty_states_equals_the_donors(name):
    donor, joiner = (Replica(seed, linear, torch.optim.SGD) for seed in (0, 1))
    for one in (donor, joiner):
        one.registry = StateRegistry()
        if name == "user":
            one.registry.register_optimizer("optimizer", one.optimizer)
        one.registry.register_state_dict(name, one.optimizer.state_dict, one.optimizer.load_state_dict)
        if name != "user":
            one.registry.register_optimizer("optimizer", one.optimizer)
    donor.optimizer.state.update({parameter: {} for parameter in donor.model.parameters()})
    transfer(donor.registry, joiner.registry)
    assert joiner.optimizer.state_dict() == donor.optimizer.state_dict()
