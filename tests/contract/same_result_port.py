"""The recipe with torchft_plus, and the faults of a test. ``Disturbance`` is no part of the port."""

import gc
import json
import multiprocessing
import os
import signal
import time

import torch
import torch.distributed as dist
from same_result_recipe import Recipe

import torchft_plus as ft
from lighthouse import cli
from torchft_plus.manager.training.fetcher import Fetcher


def train(recipe, manager, disturbance):
    options = recipe.options
    data = (
        recipe.make_loader
        if "data" in options
        else recipe.make_loader(dist.get_rank(), dist.get_world_size())
    )
    model, optimizer, loader, *_ = ft.prepare(
        manager,
        *(recipe.model, recipe.optimizer, data, recipe.scheduler, recipe.scaler, recipe.counter),
        accumulate=recipe.accumulate,
        **options.get("prepare", {}),
    )
    if recipe.average is not None:
        manager.state.register_module("ema", recipe.average)
    if options.get("asks_length"):
        len(loader)
    manager.load_checkpoint(options.get("resume", recipe.folder / "checkpoints"))
    for _ in loader.epochs(recipe.epochs):
        for batch in loader if options.get("flat") else ():
            model.require_backward_grad_sync = ends_step = loader.ends_step
            loss = recipe.loss(model, batch)
            disturbance.in_batch()
            recipe.scaler.scale(loss).backward()
            if ends_step:
                recipe.update(optimizer)
                disturbance.after_step()
        for step in () if options.get("flat") else loader.steps():
            for batch in step:
                tokens = None
                if options.get("tokens"):
                    step.weigh(tokens := int((batch[1] != -100).sum()))
                loss = recipe.loss(model, batch, tokens)
                disturbance.in_batch()
                recipe.scaler.scale(loss).backward()
                step.add(loss=loss)
            recipe.update(optimizer)
            disturbance.after_step(step.sums["loss"])
    result = recipe.result()
    if dist.get_rank() == 0 and manager.is_participating():
        torch.save(result, recipe.folder / f"result-{disturbance.group}.pt")
    manager.shutdown()
    disturbance.after_training()


class Disturbance:
    """Injects ``options["faults"]``, each ``[action, group, step, batch]``, and records the steps.

    A fault happens once, at or after that step, in that batch of the step. While a group is missing, steps become ever
    slower, so that it returns before the run ends.
    """

    def __init__(self, recipe, manager):
        self._recipe, self._options, self._manager = recipe, recipe.options, manager
        self.group = int(os.environ["REPLICA_ID"].rpartition("_")[2])
        self._batches, self._pause_s, self._is_leader = 0, 0.05, os.environ["RANK"] == "0"
        if self._options.get("persistent"):
            gc.disable()  # A collection would hide workers that nothing has closed.
        if self._options.get("fail_fetch") and list(recipe.folder.glob("fault-*")):
            self._fail_first_fetch()

    def in_batch(self):
        self._batches += 1
        step, faults = self._manager.current_step(), self._options.get("faults", [])
        if self._options.get("slow") == self.group:
            time.sleep(0.1)
        for number, (action, group, at_step, at_batch) in enumerate(faults):
            marker = self._recipe.folder / f"fault-{number}"
            is_due = group == self.group and step >= at_step and self._batches >= at_batch
            if is_due and self._manager.is_participating() and self._is_leader and not marker.exists():
                marker.write_text(str(step + 1))
                self._act(*action.split())

    def after_step(self, loss=None):
        manager, outcome = self._manager, self._manager.last_outcome
        step, batches, self._batches = manager.current_step(), self._batches, 0
        if step == self._options.get("save_at") and "framework" not in self._options:
            manager.save_checkpoint(self._recipe.folder / "checkpoints")
        if outcome.refused:
            return
        row = {"step": step, "group": self.group, "process": os.getpid(), "batches": batches, "loss": loss}
        row |= {
            "groups": outcome.contributors,
            "contributed": outcome.contributed,
            "shards": outcome.micro_batches,
            "workers": len(multiprocessing.active_children()),
        }
        if self._is_leader:
            with (self._recipe.folder / "steps.jsonl").open("a") as file:
                file.write(json.dumps(row) + "\n")
        expected = self._options.get("expected", self._options["groups"])
        for number, (action, *_) in enumerate(self._options.get("faults", [])):
            if action.startswith("scale") and (self._recipe.folder / f"fault-{number}").exists():
                expected = int(action.split()[1])
        if outcome.contributors == expected:
            self._pause_s = self._options.get("pause_s", 0.05)
        elif outcome.contributed and "slow" not in self._options:
            self._pause_s = min(3.0, self._pause_s * 1.6)
            time.sleep(self._pause_s)

    def after_training(self):
        (self._recipe.folder / f"workers-{self.group}").write_text(
            str(len(multiprocessing.active_children()))
        )

    def _act(self, action, argument=""):
        if action == "scale":
            assert not cli.main(["scale", argument, "--address", os.environ["TORCHFT_LIGHTHOUSE"]])
        elif action == "spike":
            from torchft_plus.manager.injected import faults

            faults.scale_next_backward(faults.SPIKE)
        elif action == "sleep":
            time.sleep(float(argument))
        else:
            os.kill(os.getpid(), signal.SIGKILL)

    def _fail_first_fetch(self):
        start = Fetcher.start

        def start_without_donors(fetcher, head, addresses, *siblings):
            Fetcher.start = start
            (self._recipe.folder / "failed-fetch").touch()
            start(fetcher, head, [], *siblings)

        Fetcher.start = start_without_donors


if __name__ == "__main__":
    own = Recipe()
    train(own, job := ft.Manager(), Disturbance(own, job))
