"""torch's ``get_state_dict`` steps an optimizer that has no state. The oracle is a plain loop with the script's own calls."""

import pytest
import torch
from support.checkpoint_jobs import lone_manager, loss_of, weights_of
from support.small_loops import both, net
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, get_state_dict, set_state_dict

from torchft_plus import DistributedDataParallel, Optimizer

STEPS = 4
OPTIMIZERS = {
    "adam": lambda parameters: torch.optim.Adam(parameters, 0.01),
    "stateless": lambda parameters: torch.optim.SGD(parameters, 0.01),
}


def train(model, optimizers, after_step=lambda step: None):
    """The second optimizer, if there is one, takes part from the third step on."""
    for step in range(1, STEPS + 1):
        loss_of(model, step).backward()
        for optimizer in optimizers[: 1 if step < 3 else None]:
            optimizer.step()
        for optimizer in optimizers:
            optimizer.zero_grad()
        after_step(step)
    return weights_of(model)


@pytest.mark.parametrize("kind", OPTIMIZERS)
@pytest.mark.parametrize("passes_wrapper", [True, False], ids=["wrapper", "inner"])
def test_state_callables_with_get_state_dict_leave_the_optimizer_alone(kind, passes_wrapper):
    def run(manager, rank):
        model = net()
        with torch.no_grad():
            model[0].weight.add_(rank)  # So one group loads the other's state.
        inner = OPTIMIZERS[kind](model.parameters())
        inner.register_step_post_hook(lambda *_: hooked.append(rank))
        optimizer = Optimizer(manager, inner)
        read = optimizer if passes_wrapper else inner

        def load(state):
            set_state_dict(model, read, model_state_dict=state[0], optim_state_dict=state[1])

        def serve(step):
            before = model[0].weight._version, manager.state.digest()
            manager.state.snapshot()
            assert (model[0].weight._version, manager.state.digest()) == before
            assert manager.current_step() == step

        manager.set_state_dict_fns(load, lambda: list(get_state_dict(model, read)))
        wrapped = DistributedDataParallel(manager, model)
        optimizer.zero_grad()
        return train(wrapped, [optimizer], serve)

    hooked, plain = [], net()
    assert both(run) == [train(plain, [OPTIMIZERS[kind](plain.parameters())])] * 2
    assert hooked.count(0) == STEPS


def test_a_script_may_read_its_wrapped_optimizer_before_the_first_step():
    def run(model, module, optimizer):
        get_state_dict(module, optimizer)
        return train(model, [optimizer])

    plain, model = net(), net()
    with lone_manager() as manager:
        optimizer = Optimizer(manager, OPTIMIZERS["adam"](model.parameters()))
        weights = run(DistributedDataParallel(manager, model), model, optimizer)
        assert manager.current_step() == STEPS
    assert weights == run(plain, plain, OPTIMIZERS["adam"](plain.parameters()))


def test_all_groups_create_the_state_that_a_save_creates_in_the_writer():
    def optimizers_of(model):
        return [OPTIMIZERS["adam"](model[index].parameters()) for index in (0, 2)]

    def plain_run(saves):
        model = net()
        optimizers = optimizers_of(model)
        return train(
            model,
            optimizers,
            lambda step: saves and step == 1 and get_optimizer_state_dict(model, optimizers),
        )

    def run(manager, rank):
        model = net()
        optimizers = [Optimizer(manager, one) for one in optimizers_of(model)]

        def save(step):
            if step == 1:
                before = manager.state.digest()
                with manager.saving("state") as saving:
                    if saving.is_writer_group:
                        saved.append(get_optimizer_state_dict(model, optimizers))
                assert manager.state.digest() == before

        return train(DistributedDataParallel(manager, model), optimizers, save)

    saved = []
    assert both(run) == [plain_run(saves=True)] * 2 != [plain_run(saves=False)] * 2
    assert [len(state["state"]) for state in saved] == [4]
