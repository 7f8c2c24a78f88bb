"""A named autosave resumes its own job, and no other. The oracle is the same job without an interruption."""

import contextlib
import functools
import gc
import itertools
import json
import math
import os
import random
import shutil
import signal
import sys
import threading
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from support.checkpoint_jobs import lone_manager, weights_of
from support.fork_server import hide_heap
from torch import nn
from torch.utils.data import DataLoader, Dataset

from lighthouse.history.event import Event
from torchft_plus import GracefulExit, SettingsError, prepare
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.options import Options
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import loaded_program, named_files
from torchft_plus.core.process.documents import Limits
from torchft_plus.scripting.autosave.autosave import autosave_of
from torchft_plus.scripting.autosave.launcher import clean_up
from torchft_plus.tools.runs.check import check, check_for_elsewhere

STEPS = 8
RECORD = Path("saves/torchft-plus-autosave/job.json")
WARN = {"TORCHFT_PLUS_ON_PROGRAM_CHANGE": "warn"}
RANDOM_DATA = {"TORCHFT_PLUS_ACCEPT_DIFFERENCES": "data_not_repeatable"}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", "saves")
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.delenv(
        "TEST_SEED", raising=False
    )  # An autosave would take it for the source of the job's seed.
    with torch.random.fork_rng():
        yield
    gc.collect()
    hide_heap()  # Each later job would search what this test has left, several times.


class Rows(Dataset):
    def __init__(self, job):
        self.job = replace(job, rates=[])  # That list would be a change to the data.

    def __len__(self):
        return 32

    def __getitem__(self, index):
        row = torch.arange(16.0).mul(index + 1).sin() + self.job.data_noise * random.SystemRandom().random()
        return row, self.job.label * row[1:2], os.path.abspath(f"{index}.png"), index + self.job.first_id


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
    variables: dict = field(default_factory=dict)
    files: dict = field(default_factory=dict)
    source: str = ""
    """The text of a module that the script has imported."""
    first_id: int = 0
    torch_version: str = torch.__version__
    loads_own_weights: bool = False
    rate: float = 0.01
    schedule: object = None
    rates: list = field(default_factory=list)
    """Gets the rate of each update."""

    def build(self):
        torch.seed()
        if self.seed is not None and not self.seeds_late:
            torch.manual_seed(self.seed)
        net = nn.Sequential(nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 1))
        for parameter in net.parameters():
            parameter.data *= self.gain
        if self.seed is not None and self.seeds_late:
            torch.manual_seed(self.seed)
        if self.loads_own_weights and os.path.exists("latest.pt"):
            net.load_state_dict(torch.load("latest.pt"))
        return net

    @contextlib.contextmanager
    def launched(self):
        for name, text in self.files.items():
            Path(name).parent.mkdir(exist_ok=True)
            Path(name).write_text(text)
        with (
            mock.patch("sys.argv", ["train.py", *self.arguments.split()]),
            mock.patch.dict(os.environ, self.variables),
            mock.patch("torch.__version__", type(torch.__version__)(self.torch_version)),
            self._imported(),
        ):
            yield

    @contextlib.contextmanager
    def _imported(self):
        if not self.source:
            yield
            return
        Path("recipe.py").write_text(self.source)
        loaded_program.note_modules()
        # A process keeps the first digest that it has seen of a file, but each launch is a new process.
        noted = {
            name: getattr(loaded_program, name).copy() for name in ("_parts", "_numbers", "_seen_modules")
        }
        sys.modules["recipe"] = SimpleNamespace(__file__=os.path.abspath("recipe.py"))
        try:
            with mock.patch.multiple(loaded_program, **noted):
                yield
        finally:
            del sys.modules["recipe"]

    def run(self, ending="", steps=STEPS):
        """Return the weights, the number of forwards and the reservations. ``ending`` is "leave" or "crash"."""
        reservations, forwards, committed = [], 0, []
        with self.launched(), lone_manager() as manager:
            job_of(manager).events.listeners.append(
                lambda _, fields: reservations.append(fields.get("reservation"))
            )
            net = self.build()
            layout = (
                {"batch": "wait"}
                if self.flat
                else {"batch": "constant", "virtual_groups": 2, "accumulate": 2}
            )
            parts = (
                net,
                torch.optim.AdamW(net.parameters(), self.rate),
                DataLoader(Rows(self), 4, shuffle=True),
            )
            parts[1].load_state_dict(parts[1].state_dict())  # As Accelerate does.
            scheduler = self.schedule and self.schedule(parts[1])
            model, optimizer, loader = prepare(manager, *parts, **layout)
            flat = ([batch] for _ in loader.epochs(1000) for batch in loader)
            with contextlib.suppress(GracefulExit):
                for step in flat if self.flat else loader.steps(1000):
                    optimizer.zero_grad()
                    for rows, targets, *_ in step:
                        forwards += 1
                        with torch.autocast("cpu", enabled=self.bf16):
                            output = model(rows)
                        noise = torch.tensor(
                            [[random.SystemRandom().gauss(1, self.kernel_noise)] for _ in rows]
                        )
                        warm_up = manager.current_step() + 1
                        (warm_up * noise * (output - self.scale * targets).square()).mean().backward()
                    self.rates.append(optimizer.param_groups[0]["lr"])
                    optimizer.step()
                    if scheduler:
                        scheduler.step()
                    if self.loads_own_weights and len(committed) == 0:
                        torch.save(net.state_dict(), "latest.pt")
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


@pytest.mark.variants(ci=1)
@pytest.mark.slow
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


def options(first, second, **both):
    return Job(arguments=first, **both), Job(arguments=second, **both)


def sources(first, second, **both):
    return Job(source=first, **both), Job(source=second, **both)


def in_file(name, first, second, seeds=(0, 0), **both):
    return [
        Job(seed, arguments=f"--config {name}", files={name: text}, **both)
        for seed, text in zip(seeds, (first, second), strict=True)
    ]


def in_first_of_two_files(arguments, first, second):
    return [
        Job(arguments=arguments, files={"m/a.yaml": text, "d/a.yaml": "clip: 1"}) for text in (first, second)
    ]


def requeued(first, second):
    return replace(first, variables=first.variables | IN_JOB), replace(
        second, variables=second.variables | REQUEUED
    )


def seeds(first, second, seed=1):
    return Job(variables=first), Job(seed, variables=second)


def cosine(steps):
    return lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)


def warm_up_and_cosine(steps):
    def build(optimizer):
        parts = [torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=1), cosine(steps)(optimizer)]
        return torch.optim.lr_scheduler.SequentialLR(optimizer, parts, [1])

    return build


IN_JOB = {"SLURM_JOB_ID": "8101"}
REQUEUED = IN_JOB | {"SLURM_RESTART_COUNT": "1"}
NOISY = {"seed": None, "bf16": True, "kernel_noise": 1e-3}
SAME = "same"
"""The job gets the undisturbed model, and no reservation that concerns it."""
CONTINUES = "continues"
REFUSED = "refused"
# Each row has the two launches, the outcome, and a part of the reservation or the refusal.
CHANGES = {
    "nothing": (Job(), Job(), SAME, ""),
    "output folder": (*options("--output_dir a", "--output_dir b"), SAME, ""),
    "job id": (*options("--slurm_id 8101", "--slurm_id 8102"), SAME, ""),
    "checkpoint interval": (*options("--checkpoint_every 500", "--checkpoint_every 100"), SAME, ""),
    "interval in a file": (
        *in_file("a.toml", "checkpoint.interval = 5", "checkpoint.interval = 9"),
        SAME,
        "",
    ),
    "comment": (*in_file("a.yaml", "clip: 1\nb: x", "b: x\nclip: 1.0  # works well"), SAME, ""),
    "own weights": (Job(loads_own_weights=True), Job(loads_own_weights=True), SAME, ""),
    "next task of a chained array": (
        *seeds({"SLURM_ARRAY_TASK_ID": "1"}, {"SLURM_ARRAY_TASK_ID": "2"}, 0),
        SAME,
        "",
    ),
    "time limit": (*options("--max_minutes 230", "--max_minutes 110"), CONTINUES, "change in --max_minutes"),
    "more steps": (*options("--max-steps 8", "--max-steps 9"), CONTINUES, "change in --max-steps"),
    "more epochs in a file": (
        *in_file("a.yaml", "trainer: {max_epochs: 1}", "trainer: {max_epochs: 2}"),
        CONTINUES,
        "max_epochs",
    ),
    "moved data": (*options("--data s/1", "--data s/2"), CONTINUES, "change in --data"),
    "moved data, flat loop": (*options("--data s/1", "--data s/2", flat=True), CONTINUES, "change in --data"),
    "moved data in a file": (*in_file("a.yaml", "data: /s/1", "data: /s/2"), CONTINUES, "data in a.yaml"),
    "comment in the source, flat loop": (
        *sources("a = 1", "# Better.\n\na = 1  # or 2", flat=True),
        SAME,
        "",
    ),
    "source with the same gradient": (*sources("a = 1", "a = 1\nprint(a)"), CONTINUES, "change in recipe.py"),
    "source, flat loop": (*sources("a = mse", "a = l1", flat=True), REFUSED, "recipe.py, and no gradient"),
    "source, with noise": (*sources("a = mse", "a = l1", kernel_noise=0.3), REFUSED, "in recipe.py"),
    "number in the source": (*sources("clip = 1", "clip = 2"), REFUSED, "the numbers of recipe.py"),
    "new flag, with noise": (*options("", "--mixup", kernel_noise=0.3), REFUSED, "in --mixup"),
    "no seed": (Job(None), Job(None), CONTINUES, ""),
    "no seed, flat loop": (Job(None, flat=True), Job(None, flat=True), CONTINUES, ""),
    "other data without a seed": (Job(None), Job(None, label=-1.0), REFUSED, "other data"),
    "rounding": (Job(), Job(label=1.0001), CONTINUES, ""),
    "new torch": (Job(), Job(label=1.000001, torch_version="9.0"), CONTINUES, ""),
    "drawn seed": (*seeds({}, {}, 7311), REFUSED, "may have drawn"),
    "drawn seed, new job": (
        *seeds(IN_JOB, {"SLURM_JOB_ID": "8102", "SHLVL": "7"}),
        REFUSED,
        "may have drawn",
    ),
    "drawn seed, Lightning": (
        *requeued(*seeds({"PL_GLOBAL_SEED": "0"}, {"PL_GLOBAL_SEED": "1"})),
        CONTINUES,
        "change in the seed",
    ),
    "seed counts torchrun's restarts": (
        *seeds({"TORCHELASTIC_RESTART_COUNT": "0"}, {"TORCHELASTIC_RESTART_COUNT": "1"}),
        CONTINUES,
        "change in the seed",
    ),
    "seed counts restarts": (*seeds(IN_JOB, REQUEUED), CONTINUES, "change in the seed"),
    "variable counts requeues": (
        *seeds(IN_JOB | {"SEED": "0"}, REQUEUED | {"SEED": "1"}),
        CONTINUES,
        "change in the seed",
    ),
    "flag counts requeues": (
        Job(arguments="--seed 0", variables=IN_JOB),
        Job(1, arguments="--seed 1", variables=REQUEUED),
        CONTINUES,
        "change in --seed",
    ),
    "key counts requeues": (
        *requeued(*in_file("a.yaml", "seed: 0", "seed: 1", (0, 1))),
        CONTINUES,
        "change in seed in a.yaml",
    ),
    "script counts requeues, on the next GPU": (
        *requeued(*seeds({"SLURM_JOB_GPUS": "2"}, {"SLURM_JOB_GPUS": "3"})),
        CONTINUES,
        "change in the seed",
    ),
    "drawn seed in a requeue": (*requeued(*seeds({}, {}, 7311)), CONTINUES, "change in the seed"),
    "requeue restarts a sweep by flag": (
        *requeued(Job(2, arguments="--seed 2"), Job(1, arguments="--seed 1")),
        REFUSED,
        "differs in --seed",
    ),
    "requeue restarts a sweep by key": (
        *requeued(*in_file("a.yaml", "seed: 2", "seed: 1", (2, 1))),
        REFUSED,
        "differs in seed in a.yaml",
    ),
    "requeue restarts a sweep by variable": (
        *requeued(Job(2, variables={"SEED": "2"}), Job(1, variables={"SEED": "1"})),
        REFUSED,
        "change in SEED",
    ),
    "seed by flag": (Job(arguments="--seed 0"), Job(1, arguments="--seed 1"), REFUSED, "--seed"),
    "seed by YAML": (*in_file("a.yaml", "seed: 0", "seed: 1", (0, 1)), REFUSED, "seed in a.yaml"),
    "seed by JSON": (*in_file("a.json", '{"seed": 0}', '{"seed": 1}', (0, 1)), REFUSED, "file of --config"),
    "seed by variable": (*seeds({}, {"SEED": "1"}), REFUSED, "the seed is 1 instead of 0"),
    "seed by any variable": (*seeds({"REP": "4"}, {"REP": "5"}), REFUSED, "change in REP"),
    "seed by array": (
        *seeds({"SLURM_ARRAY_TASK_ID": "0"}, {"SLURM_ARRAY_TASK_ID": "1"}, 1000),
        REFUSED,
        "ARRAY_TASK_ID",
    ),
    "seeds in one allocation": (
        *seeds(IN_JOB | {"SEED": "0"}, IN_JOB | {"SEED": "1"}),
        REFUSED,
        "change in SEED",
    ),
    "other weights": (Job(), Job(gain=1.1), REFUSED, "the initial weights differ"),
    "other targets": (Job(), Job(label=1.02, torch_version="9.0"), REFUSED, "other data"),
    "other integers": (Job(flat=True), Job(flat=True, first_id=1), REFUSED, "other data"),
    "other data in a requeue": (
        Job(variables=IN_JOB),
        Job(label=-1.0, variables=REQUEUED),
        REFUSED,
        "other data",
    ),
    "other data set": (
        Job(flat=True, arguments="--data s/1"),
        Job(flat=True, arguments="--data s/2", label=-1.0),
        REFUSED,
        "other data",
    ),
    "other loss": (Job(), Job(scale=1.01), REFUSED, "another gradient"),
    "other loss, with noise": (Job(**NOISY), Job(scale=-1.0, **NOISY), REFUSED, "another gradient"),
    "other number": (*options("--clip 1", "--clip 2"), REFUSED, "differs in --clip"),
    "other warm-up": (*options("--warmup-steps 1", "--warmup-steps 2"), REFUSED, "differs in --warmup-steps"),
    "other text in a file": (
        *in_file("a.yaml", "run: {decay: cos}", "run: {decay: exp}"),
        REFUSED,
        "run.decay in a.yaml",
    ),
    "one of two files with one name": (
        *in_first_of_two_files("--model m/a.yaml --data d/a.yaml", "clip: 1", "clip: 2"),
        REFUSED,
        "clip in a.yaml of --model",
    ),
    "one of two files of one option": (
        *in_first_of_two_files("--config m/a.yaml --config=d/a.yaml", "clip: 1", "clip: 2"),
        REFUSED,
        "clip in a.yaml of --config",
    ),
    "one of two files, with its own tag": (
        *in_first_of_two_files("--data d/a.yaml --model m/a.yaml", "clip: !ref 1", "clip: !ref 2"),
        REFUSED,
        "the text in a.yaml of --model",
    ),
    "output in a file": (
        *in_file(
            "a.yaml",
            "{output: out/a, log_file: a.log, log_level: info, run_name: a}",
            "{output: out/b, log_file: b.log, log_level: debug, run_name: b}",
        ),
        SAME,
        "",
    ),
    "other logger in a file": (
        *in_file("a.yaml", "report_to: none", "report_to: wandb"),
        CONTINUES,
        "change in report_to in a.yaml",
    ),
    "keys that look like output, flat loop": (
        *in_file(
            "a.yaml",
            "{log_transform: false, output_activation: relu, output_sigmoid: false}",
            "{log_transform: true, output_activation: tanh, output_sigmoid: true}",
            flat=True,
        ),
        REFUSED,
        "differs in log_transform in a.yaml of --config, output_activation in a.yaml of --config, output_sigmoid",
    ),
    "new flag, flat loop": (*options("", "--mixup", flat=True), REFUSED, "differs in --mixup"),
    "lower rate": (Job(), Job(rate=0.005), REFUSED, "lr of the optimizer"),
    "longer schedule": (Job(schedule=cosine(8)), Job(schedule=cosine(20)), REFUSED, "T_max"),
}


@functools.cache
def undisturbed():
    return Job(variables={"TORCHFT_PLUS_AUTOSAVE": "off"}).run()[0]


@pytest.fixture(scope="module")
def crash(tmp_path_factory):
    """Leave the files of a job that has crashed after its autosave of step 2. Equal jobs run only once."""
    folders = {}

    def leave_files(job):
        if (key := repr(replace(job, rates=[]))) in folders:
            shutil.copytree(folders[key], ".", dirs_exist_ok=True)
        else:
            job.run("crash")
            folders[key] = shutil.copytree(".", tmp_path_factory.mktemp("crashed"), dirs_exist_ok=True)

    return leave_files


IN_CI = {
    "nothing",
    "interval in a file",
    "own weights",
    "more steps",
    "moved data, flat loop",
    "drawn seed",
    "comment in the source, flat loop",
    "source, flat loop",
    "number in the source",
    "requeue restarts a sweep by flag",
    "seed by variable",
    "other weights",
    "other targets",
    "other loss",
    "other text in a file",
    "lower rate",
}


@pytest.mark.policy("autosave_of_other_job")
@pytest.mark.variants(long=20)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.long) for name in CHANGES]
)
def test_a_change_between_two_launches(name, crash):
    first, second, outcome, text = CHANGES[name]
    crash(first)
    if outcome == REFUSED:
        remedies = (
            "accept_differences.*TORCHFT_PLUS_ON_PROGRAM_CHANGE=warn.*remove saves/torchft-plus-autosave"
        )
        with pytest.raises(SettingsError, match=f"{text}.*{remedies}"):
            second.run()
        second = replace(second, variables=second.variables | WARN)
    weights, _, reservations = second.run(steps=STEPS if outcome == SAME else 0)
    assert reservations[-1].startswith("the job resumed by itself from step 2")
    assert any(text in one for one in reservations), reservations
    assert any("has changed since" in one for one in reservations) == (outcome == REFUSED)
    if outcome == SAME:
        assert reservations == ["the job resumed by itself from step 2"]
    if outcome == SAME and not second.flat:
        assert weights == undisturbed()


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("name", ["job id", "seed by variable", "own weights", "new torch", "drawn seed"])
def test_a_change_after_a_launch_of_the_last_release(name):
    first, second, outcome, _ = CHANGES[name]
    first.run("leave")
    record = json.loads(RECORD.read_text())
    record["identity"] = {
        key: record["identity"][key] for key in ("command", "program", "settings", "options")
    }
    record["identity"]["options"] |= {"--slurm_id": "number 0"} if name == "job id" else {}
    del record["new_settings"], record["samples"][0]["batch"]
    RECORD.write_text(json.dumps(record))
    with (
        pytest.raises(SettingsError, match="another job") if outcome == REFUSED else contextlib.nullcontext()
    ):
        assert any("resumed by itself" in text for text in second.run(steps=0)[2])


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("has_keys", [False, True], ids=["0.5.0", "0.6.0"])
@pytest.mark.parametrize(("name", "line"), [("large.yaml", "clip: {}"), ("large.toml", "clip = {}")])
def test_a_file_that_an_earlier_release_has_read_without_limits(monkeypatch, capsys, name, line, has_keys):
    loaded_program.note_modules()
    parts = loaded_program._parts
    modules = loaded_program._seen_modules

    def launch(clip):
        # A process keeps the first digest that it has seen of a file, but each launch is a new process.
        monkeypatch.setattr(loaded_program, "_parts", dict(parts))
        monkeypatch.setattr(loaded_program, "_seen_modules", set(modules))
        return Job(arguments=f"--config {name}", files={name: line.format(clip) + "\n" + "#" * 600_000})

    with mock.patch.object(named_files, "_LIMITS", Limits(1 << 30, 1 << 30)):
        launch(1).run("leave")
    record = json.loads(RECORD.read_text())
    assert list(record["identity"]["files"][f"{name} of --config"]) == ["clip"]
    if not has_keys:
        del record["identity"]["files"]
    RECORD.write_text(json.dumps(record))
    Path("train.py").touch()
    Path("run.toml").write_text(
        f"launch.command = ['python', 'train.py', '--config', '{name}']\nfault_tolerance.autosave = 'saves'"
    )
    check(RunFile.load(Path("run.toml"), []), thorough=True)
    assert "autosave" not in capsys.readouterr().err
    if name.endswith(".yaml"):  # Those releases have also stored a digest of its text.
        with pytest.raises(SettingsError, match=r"differs in large\.yaml"):
            launch(2).run()
    else:  # They have not stored that of a TOML file, so nothing shows that it is unchanged.
        with pytest.raises(SettingsError, match=r"the keys of large\.toml"):
            launch(1).run()
    *doubts, resumed = replace(launch(1), variables=WARN if name.endswith(".toml") else {}).run("leave")[2]
    assert resumed == "the job resumed by itself from step 2"
    assert ["the keys of large.toml" in text for text in doubts] == [True] * name.endswith(".toml")
    with pytest.raises(SettingsError, match="differs in the whole text"):
        launch(2).run()
    weights, _, reservations = launch(1).run()
    assert weights == undisturbed() and len(reservations) == 1


@pytest.mark.slow
@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("schedule", "factor"),
    [
        (lambda _: None, lambda _: 1),
        (cosine, lambda step: (1 + math.cos(math.pi * step / 20)) / 2),
        (warm_up_and_cosine, lambda step: (1 + math.cos(math.pi * (step - 1) / 20)) / 2),
    ],
)
def test_a_job_that_continues_on_purpose_has_its_new_rate_and_schedule(schedule, factor):
    Job(schedule=schedule(8)).run("crash")
    second = Job(rate=0.005, schedule=schedule(20), variables=WARN)
    second.run("crash")
    assert second.rates == pytest.approx([0.005 * factor(step) for step in (2, 3, 4)])
    # The record now has the new values, but the only state that is left has the old ones.
    for file in RECORD.parent.glob("step-4-*/*"):
        file.unlink()
    third = Job(rate=0.005, schedule=schedule(20))
    third.run()
    assert third.rates == pytest.approx([0.005 * factor(step) for step in range(2, STEPS)])


def test_check_tells_what_the_launch_would(capsys):
    def checked(arguments, clip=1, setting="", function=lambda run: check(run, thorough=True)):
        Path("a.yaml").write_text(f"clip: {clip}")
        command = json.dumps(["python", "train.py", "a.yaml", *arguments.split()])
        Path("run.toml").write_text(
            f'[launch]\ncommand = {command}\n[fault_tolerance]\nautosave = "saves"\n{setting}'
        )
        function(RunFile.load(Path("run.toml"), []))
        return capsys.readouterr().err

    Path("train.py").touch()
    assert "autosave" not in checked("--lr 2")
    Job(arguments="a.yaml --lr 1 --steps 8 --data s/1", files={"a.yaml": "clip: 1"}).run("leave")
    assert "autosave" not in checked("--lr 1 --steps 9 --data s/1 --slurm_id 4", clip="1  # good")
    assert "may be refused, since the command differs in --data" in checked("--lr 1 --data s/2")
    with pytest.raises(ConfigError, match=r"differs in --lr, clip in a\.yaml.*on_program_change"):
        checked("--lr 2 --data s/1", clip=2)
    assert "differs in --lr" in checked("--lr 2 --data s/1", function=check_for_elsewhere)
    assert "autosave" not in checked("--lr 2", setting='on_program_change = "warn"')
    assert "autosave" not in checked("--lr 2", setting='accept_differences = ["autosave_of_other_job"]')
    RECORD.write_text("{")
    assert "job.json is damaged" in checked("--lr 1 --data s/1")
    RECORD.with_name("suspect.json").write_text("{}")
    with pytest.raises(ConfigError, match="may be bad"):
        checked("--lr 1 --data s/1")


def test_a_run_that_has_finished_with_a_difference_keeps_autosaves_that_no_launch_loads_unasked():
    Job().run("leave")
    epoch = json.loads(RECORD.with_name("owner.json").read_text())["epoch"]
    event = Event("a", 0, 0.0, "autosaving", fields={"folder": "saves", "epoch": epoch, "named": True})
    (line,) = clean_up(SimpleNamespace(fault_tolerance=Options()), [event], False, ["diverged"])
    assert "remove suspect.json" in line
    with pytest.raises(SettingsError, match=r"may be bad.*\[diverged\]"):
        Job().run()
    RECORD.with_name("suspect.json").unlink()
    assert Job().run(steps=0)[2] == ["the job resumed by itself from step 2"]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    "job", [Job(kernel_noise=0.3), Job(data_noise=1.0, variables=RANDOM_DATA), Job(seeds_late=True)]
)
def test_an_unchanged_job_resumes_in_spite_of_noise(job):
    job.run("leave")
    of_resume = [text for text in job.run(steps=0)[2] if "(Rows)" not in text]
    assert of_resume == ["the job resumed by itself from step 2"]


@pytest.mark.slow
def test_a_batch_that_is_computed_again_counts_once():
    expected, _, _ = Job().run()
    Job().run("crash")
    factors = itertools.chain([2.0] * 4, itertools.repeat(1.0))
    with mock.patch.object(random.SystemRandom, "gauss", lambda *_: next(factors)):
        weights, forwards, _ = Job().run()
    assert (weights, forwards) == (expected, 4 * (STEPS - 2) + 2)


@pytest.mark.policy("autosave_of_other_job")
def test_a_chain_may_draw_another_seed_but_stops_for_another_job(monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_CHAIN", "7")
    Job().run("leave")
    assert Job(seed=7311).run(steps=0)[2][-1].endswith("after a change in the seed")
    with pytest.raises(SettingsError, match="another gradient"):
        Job(scale=2.0).run()
    accepts = {"TORCHFT_PLUS_ACCEPT_DIFFERENCES": "autosave_of_other_job"}
    assert "has changed since" in Job(scale=2.0, variables=accepts).run(steps=0)[2][0]
    monkeypatch.setenv("TORCHFT_PLUS_CHAIN", "8")
    with pytest.raises(SettingsError, match="the seed is 7311"):
        Job(seed=7311).run()


@pytest.mark.variants(long=2)
@pytest.mark.long
@pytest.mark.parametrize(
    "job",
    [
        Job(seeds_late=True),
        Job(kernel_noise=1e-4),
        Job(seed=None, bf16=True, kernel_noise=1e-2),
        Job(data_noise=0.1, variables=RANDOM_DATA),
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
