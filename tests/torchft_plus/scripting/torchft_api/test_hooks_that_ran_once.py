"""What hooks have changed in a model reaches a restarted group and a resumed job, beside real Managers."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from support.small_loops import a_manager, backward, net

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import EpochDataLoader, prepare
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.sentinel.whole_digest import ATTRIBUTES

EPOCHS = 3


class Script:
    """Has hooks at the start of an epoch, within each step and after one step. An epoch has three steps."""

    def __init__(self, manager, groups=1):
        self.manager, self.net = manager, net()
        self.net.of_epoch = self.net.of_step = 1.0
        self.model, self.optimizer = prepare(manager, self.net, torch.optim.SGD(self.net.parameters(), 0.01))
        self.loader = EpochDataLoader(manager, list(range(3 * groups)), 1, groups=groups)
        self.seen = {}
        """What each step that this group has contributed to was computed with."""

    def run(self, last_step=None, after_step=lambda: None):
        self.net[0].requires_grad_(False)
        try:
            for _ in self.loader.epochs(EPOCHS):
                self.net.of_epoch *= 0.5
                for _ in self.loader:
                    self._step()
                    after_step()
                    if self.manager.current_step() == last_step:
                        return self.seen
            return self.seen
        finally:
            self.manager.shutdown()

    def _step(self):
        self.net.of_step *= 0.5
        backward(self.model)
        self.optimizer.step()
        self.optimizer.zero_grad()
        step = self.manager.current_step()
        if self.manager.last_outcome.contributed:
            self.seen[step] = (self.net.of_epoch, self.net.of_step, self.net[0].weight.requires_grad)
        if step == 2:
            self.net[0].requires_grad_(True)


def undisturbed(first_step):
    steps = range(first_step, 3 * EPOCHS + 1)
    return {step: (0.5 ** ((step + 2) // 3), 0.5**step, step > 2) for step in steps}


def alone():
    return LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)


@pytest.mark.slow
@pytest.mark.parametrize("last_step", [3, 4])
def test_a_restarted_group_has_run_each_hook_once(last_step):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse, ThreadPoolExecutor(1) as pool:

        def run(group, last_step=None):
            script = Script(a_manager(lighthouse, group, least=2), groups=2)
            constant = {"tensor": torch.zeros(1)}
            script.manager.state.register_tensors("no replay", lambda: constant)
            return script.run(last_step)

        staying = pool.submit(run, 1)
        run(0, last_step)
        restarted = run(0)
        assert staying.result(60) == undisturbed(1)
    assert restarted and restarted == undisturbed(min(restarted))


@pytest.mark.each_row_once
@pytest.mark.parametrize("last_step", [3, 4])
@pytest.mark.parametrize("medium", ["save_checkpoint", "progress"])
def test_a_resumed_job_has_run_each_hook_once(medium, last_step, tmp_path):
    def save():
        if script.manager.current_step() == last_step:
            script.manager.save_checkpoint(tmp_path)
            (tmp_path / "progress").write_text(json.dumps(script.manager.progress()))

    with alone() as lighthouse:
        script = Script(a_manager(lighthouse))
        script.run(last_step, save)
    with alone() as lighthouse:
        resumed = Script(a_manager(lighthouse))
        if medium == "progress":
            resumed.manager.load_progress(json.loads((tmp_path / "progress").read_text()))
        else:
            resumed.manager.load_checkpoint(tmp_path)
        assert resumed.run() == undisturbed(last_step + 1)


def test_a_group_that_misses_a_hook_while_it_catches_up_fetches_again(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    fetch_state, has_fetched, has_trained = System.fetch_state, threading.Event(), threading.Event()
    managers, marks, scales = {}, {}, []

    def fetch_until_after_the_hook(*arguments, **named):
        report = fetch_state(*arguments, **named)
        has_fetched.set()
        deadline = time.monotonic() + 60
        while managers[1].current_step() <= marks.get("hook", float("inf")) and time.monotonic() < deadline:
            time.sleep(0.01)
        return report

    def run(group):
        manager, inner = a_manager(lighthouse, group), net()
        managers[group], inner.scale = manager, 1.0
        model, optimizer = prepare(manager, inner, torch.optim.SGD(inner.parameters(), 1e-6))
        try:
            for step in manager.steps(reseed=False):
                backward(model)
                optimizer.step()
                optimizer.zero_grad()
                has_trained.set()
                if group == 0 and has_fetched.is_set() and "hook" not in marks:
                    inner.scale = 0.5  # As after an evaluation, which a joiner skips.
                    marks["hook"] = step + 1
                if group == 1 and manager.last_outcome.contributed:
                    scales.append(inner.scale)
                    marks.setdefault("end", step + 2)
                if step >= marks.get("end", float("inf")):
                    break
        finally:
            marks.setdefault("end", 0)
            manager.shutdown()

    monkeypatch.setattr(System, "fetch_state", staticmethod(fetch_until_after_the_hook))
    with alone() as lighthouse, ThreadPoolExecutor(1) as pool:
        donor = pool.submit(run, 0)
        assert has_trained.wait(60)
        run(1)
        donor.result(60)
    events = [json.loads(line) for path in tmp_path.glob("*.jsonl") for line in path.read_text().splitlines()]
    assert [event["items"] for event in events if event["kind"] == "replay_rejected"] == [[ATTRIBUTES]]
    assert scales == [0.5] * 3
