"""A named autosave resumes its own job, and no other. The oracle is the same job without an interruption."""

import contextlib
import itertools
import os
import random
import signal
import threading
from dataclasses import dataclass, replace
from unittest import mock

import pytest
import torch
from checkpoint_jobs import lone_manager, weights_of
from torch import nn
from torch.utils.data import DataLoader, Dataset

from torchft_plus import GracefulExit, SettingsError, prepare
from torchft_plus.manager.job.autosaves.autosave import autosave_of
from torchft_plus.manager.job.services import job_of

STEPS = 8


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", "saves")
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with torch.random.fork_rng():
        yield


class Rows(Dataset):
    def __init__(self, job):
        self.job = job

    def __len__(self):
        return 32

    def __getitem__(self, index):
        row = torch.arange(16.0).mul(index + 1).sin() + self.job.data_noise * random.SystemRandom().random()
        return row, self.job.label * row[1:2], os.path.abspath(f"{index}.png")


@dataclass(frozen=True)
class Job:
    seed: int | None = 0
    seeds_late: bool = False
    gain: float = 1.0
    label: float = 1.0
    scale: float = 1.0
    bf16: bool = False
    kernel_noise: float = 0.0
    data_noise: float = 0.0
    flat: bool = False
    arguments: str = "--clip 1"

    def build(self):
        torch.seed()
        if self.seed is not None and not self.seeds_late:
            torch.manual_seed(self.seed)
        net = nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 1))
        for parameter in net.parameters():
            parameter.data *= self.gain
        if self.seed is not None and self.seeds_late:
            torch.manual_seed(self.seed)
        return net

    def run(self, ending="", steps=STEPS):
        """Return the weights, the number of forwards and the reservations. ``ending`` is "leave" or "crash"."""
        reservations, forwards, committed = [], 0, []
        with mock.patch("sys.argv", ["train.py", *self.arguments.split()]), lone_manager() as manager:
            job_of(manager).listeners.append(lambda _, fields: reservations.append(fields.get("reservation")))
            net = self.build()
            layout = (
                {"batch": "wait"}
                if self.flat
                else {"batch": "constant", "virtual_groups": 2, "accumulate": 2}
            )
            parts = net, torch.optim.AdamW(net.parameters(), 0.01), DataLoader(Rows(self), 4, shuffle=True)
            model, optimizer, loader = prepare(manager, *parts, **layout)
            flat = ([batch] for _ in loader.epochs(1000) for batch in loader)
            with contextlib.suppress(GracefulExit):
                for step in flat if self.flat else loader.steps(1000):
                    optimizer.zero_grad()
                    for rows, targets, _ in step:
                        forwards += 1
                        with torch.autocast("cpu", enabled=self.bf16):
                            output = model(rows)
                        noise = torch.tensor(
                            [[random.SystemRandom().gauss(1, self.kernel_noise)] for _ in rows]
                        )
                        warm_up = manager.current_step() + 1
                        (warm_up * noise * (output - self.scale * targets).square()).mean().backward()
                    optimizer.step()
                    committed.append({name: value.clone() for name, value in net.state_dict().items()})
                    if len(committed) == 1 and ending == "leave":
                        manager._on_sigterm(signal.SIGTERM, None)
                    if len(committed) == 1 and ending == "crash":
                        autosave_of(manager).hasten()
                    if (ending == "crash" and len(committed) == 3) or (
                        not ending and manager.current_step() >= steps
                    ):
                        break
            for thread in threading.enumerate():
                if thread.name in ("storage-reader", "checkpoint-writer"):
                    thread.join(100)
        torch.testing.assert_close(dict(net.state_dict()), committed[-1], rtol=0, atol=0)
        return weights_of(net), forwards, [text for text in reservations if text]


@pytest.mark.parametrize("ending", ["leave", "crash"])
def test_the_same_job_resumes_with_a_new_flag_and_computes_no_batch_twice(ending):
    expected, _, _ = Job().run()
    Job(arguments="--clip 1 --output_dir a --logging_steps 5").run(ending)
    weights, forwards, [reservation] = Job(
        arguments="--clip=1.0 --output_dir b --logging_steps 9 --quiet"
    ).run()
    assert weights == expected
    assert (
        reservation
        == f"the job resumed by itself from step {STEPS - forwards / 4:g}, after a change in --quiet"
    )


@pytest.mark.parametrize(
    ("ending", "job", "change", "cause"),
    [
        ("leave", Job(), {"seed": 1}, "the seed is 1 instead of 0"),
        ("leave", Job(), {"gain": 1.01}, "the initial weights differ"),
        ("leave", Job(), {"label": -1.0}, "other data"),
        ("leave", Job(), {"scale": 1.01}, "another gradient"),
        ("crash", Job(seed=None, bf16=True, kernel_noise=1e-3), {"scale": -1.0}, "another gradient"),
        ("crash", Job(), {"arguments": "--clip 2"}, "differs in --clip"),
        ("leave", Job(flat=True), {"label": -1.0}, "other data"),
        ("crash", Job(flat=True), {"arguments": "--clip 1 --mixup"}, "differs in --mixup"),
    ],
)
def test_another_job_is_refused(ending, job, change, cause):
    job.run(ending)
    with pytest.raises(
        SettingsError, match=f"{cause}.*on_program_change.*remove saves/torchft-plus-autosave"
    ):
        replace(job, **change).run()


@pytest.mark.parametrize(
    ("change", "cause"),
    [({"scale": 1.01}, "another gradient"), ({"arguments": "--clip 2"}, "differs in --clip")],
)
def test_another_job_continues_on_purpose_and_is_then_the_known_one(change, cause, monkeypatch):
    Job().run("leave")
    monkeypatch.setenv("TORCHFT_PLUS_ON_PROGRAM_CHANGE", "warn")
    assert any(cause in text for text in Job(**change).run("leave")[2])
    monkeypatch.delenv("TORCHFT_PLUS_ON_PROGRAM_CHANGE")
    assert not any(cause in text for text in Job(**change).run()[2])


@pytest.mark.parametrize("job", [Job(kernel_noise=0.3), Job(data_noise=1.0), Job(seeds_late=True)])
def test_noise_gives_a_reservation(job):
    job.run("leave")
    assert any("not proven" in text for text in job.run(steps=0)[2])


def test_a_batch_that_is_computed_again_counts_once():
    expected, _, _ = Job().run()
    Job().run("crash")
    factors = itertools.chain([2.0] * 4, itertools.repeat(1.0))
    with mock.patch.object(random.SystemRandom, "gauss", lambda *_: next(factors)):
        weights, forwards, _ = Job().run()
    assert (weights, forwards) == (expected, 4 * (STEPS - 2) + 2)


def test_a_chain_continues_whatever_differs_but_another_chain_does_not(monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_CHAIN", "7")
    Job().run("leave")
    assert any("the seed is 1" in text for text in Job(seed=1, label=2.0).run(steps=0)[2])
    monkeypatch.setenv("TORCHFT_PLUS_CHAIN", "8")
    with pytest.raises(SettingsError, match="the seed is 1"):
        Job(seed=1).run()


@pytest.mark.long
@pytest.mark.parametrize(
    "job",
    [
        Job(seeds_late=True),
        Job(kernel_noise=1e-4),
        Job(seed=None, bf16=True, kernel_noise=1e-2),
        Job(data_noise=0.1),
        Job(flat=True, seed=None, bf16=True),
    ],
)
def test_an_unchanged_job_is_never_refused(job, tmp_path):
    for number, ending in enumerate(["leave", "crash"] * 2):
        os.rename(os.getcwd(), tmp_path / f"moved-{number}")
        arguments = (
            f"runs/2027-01-1{number}_12-0{number} --data {os.getcwd()}/rows --results=r-2027011{number}-1200"
        )
        reservations = replace(job, arguments=arguments).run(ending)[2]
        assert any("resumed by itself" in text for text in reservations) == bool(number)
