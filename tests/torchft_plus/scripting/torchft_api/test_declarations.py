"""What a script declares with ``prepare``, and the values that travel with a commit."""

import pytest
import torch
from support.small_loops import backward, both, net
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from torchft_plus import ManagerError, prepare
from torchft_plus.core.config.options import variable_of
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.integrations.common.job import Job


class Detached(lr_scheduler.LRScheduler):
    """A scheduler that no search can attribute to an optimizer."""

    def __init__(self):
        self.steps = 0


def scheduler_names(manager):
    return [name for name in manager.state.sources if name.startswith("scheduler")]


@pytest.mark.parametrize("declared", [[], [1], [1, 0]], ids=["none", "one", "reversed"])
def test_declaring_a_scheduler_does_not_change_its_name_in_checkpoints(manager, declared):
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    schedulers = [lr_scheduler.ExponentialLR(optimizer, 0.5), lr_scheduler.StepLR(optimizer, 7)]
    given = [schedulers[index] for index in declared]
    assert list(prepare(manager, model, optimizer, *given)[2:]) == given
    manager.ensure_step()
    assert scheduler_names(manager) == ["scheduler_0", "scheduler_1"]
    assert "step_size" in str(manager.state.sources["scheduler_1"].capture().values)


def test_a_declared_scheduler_that_the_search_misses_is_registered_once(manager):
    model, detached = net(), Detached()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    part = lr_scheduler.StepLR(optimizer, 7)
    chain = lr_scheduler.ChainedScheduler([part])
    prepare(manager, model, optimizer, detached, part, chain, detached)
    manager.ensure_step()
    assert scheduler_names(manager) == ["scheduler_0", "scheduler_1"]
    assert manager.state.holds(detached) and manager.state.holds(chain)


def test_a_scheduler_that_is_prepared_too_late_gives_a_warning(manager, caplog):
    manager.ensure_step()
    prepare(manager, Detached())
    assert "this Detached was prepared after the first step" in caplog.text


def test_rank_local_is_checked_like_set_rank_local(manager):
    with pytest.raises(TypeError, match="takes modules and tensors, not a str"):
        prepare(manager, net(), rank_local=["head"])
    manager.ensure_step()
    with pytest.raises(ManagerError, match="after the first step"):
        prepare(manager, rank_local=[])


def test_all_groups_receive_the_same_notes_for_one_step_and_the_script_sees_only_its_own():
    def run(manager, group):
        model, notes, seen = prepare(manager, net()), job_of(manager).step.notes, []
        manager.ensure_step()
        notes.add("stop", group + 1)
        notes.offer("best", {"path": f'a "b" {group}'}, priority=1 - group)
        notes.offer("tie", [group])
        manager.average_scalars({"stop": torch.tensor(10.0 * group)})
        for _ in range(2):
            manager.ensure_step()
            backward(model, group + 1.0)
            assert manager.should_commit() and manager.last_outcome.scalars == {}
            seen.append(
                (notes.total("stop"), notes.chosen("best"), notes.chosen("tie", "-"), manager.scalar_averages)
            )
        return seen

    assert both(run) == 2 * [[(3.0, {"path": 'a "b" 0'}, [0], {"stop": 5.0}), (0.0, None, "-", {})]]


def test_a_stop_request_of_a_hot_spare_reaches_all_groups(monkeypatch):
    monkeypatch.setenv(variable_of("virtual_groups"), "1")

    def run(manager, _):
        job = Job(manager)
        model = job.wrap_model(net())
        job.wrap_optimizer(torch.optim.SGD(model.parameters(), 0.01))
        job.wrap_loader(DataLoader(torch.ones(4, 4)), batch="constant")
        stopping = []
        for step in job.steps():
            for batch in step:
                model(batch).sum().backward()
            stopping.append(job.stopping)
            if step.number == 1 and not step.outcome.contributed:
                job.request_stop()
        return step.outcome.contributed, stopping

    stopping = [False, False, True, True]
    assert sorted(both(run)) == [(False, stopping), (True, stopping)]
