"""How verify reads and compares the files of two runs. The files are written by the real libraries."""

import json
import os
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch.distributed import checkpoint
from torch.utils.tensorboard import SummaryWriter

from torchft_plus.core.manager.job.folders.staging import Staging
from torchft_plus.core.process.verify_orders import Kill
from torchft_plus.tools.verify.names import Mask, is_output, is_timing, matches
from torchft_plus.tools.verify.outputs import Output, compare_outputs
from torchft_plus.tools.verify.record import InjectedKill, Record, Save

WEIGHTS = torch.linspace(-1, 1, 64)


@pytest.fixture
def compare(tmp_path):
    """Call ``write(folder, second)`` for two runs, and return the comparison."""

    def run(write, records=None, ignored=()):
        outputs = []
        for second, record in enumerate(records or (Record(), Record())):
            (folder := tmp_path / str(second)).mkdir()
            write(folder, second)
            files = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
            outputs.append(Output.of(record, files, ignored))
        return compare_outputs(*outputs, ignored)

    return run


def found(comparison):
    return [(one.file, one.key, one.kind) for one in comparison.differences if one.size > one.tolerance]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize(
    ("file", "key", "save"),
    [
        ("a.safetensors", "ema", save_file),
        ("a.pt", "ema", torch.save),
        ("a.pth.tar", "ema", torch.save),
        ("a.npz", "ema", lambda state, path: np.savez(path, **state)),
        ("__0_0.distcp", "ema", lambda state, path: checkpoint.save(state, checkpoint_id=path.parent)),
    ],
)
def test_the_tensor_that_differs_is_named(compare, file, key, save):
    def write(folder, second):
        save({"model": WEIGHTS[:32].clone(), "ema": WEIGHTS * (1 - second / 4)}, folder / file)

    comparison = compare(write)
    assert found(comparison) == [(file, key, "tensor")]
    assert (comparison.tensors, comparison.differences[0].size) == (2, pytest.approx(0.25))


@pytest.mark.parametrize(
    ("dtype", "change", "differs"),
    [
        (torch.float32, lambda values: values.mul_(1 + 2e-7), False),
        (torch.float32, lambda values: values.mul_(1 + 1e-5), True),
        (torch.bfloat16, lambda values: values[0].mul_(1 + 2**-7), False),
        (torch.bfloat16, lambda values: values.mul_(1 + 2**-6), True),
        (torch.float32, lambda values: values[0].fill_(torch.nan), True),
        (torch.int64, lambda values: values[0].add_(1), True),
    ],
)
def test_only_a_few_rounding_errors_are_tolerated(compare, dtype, change, differs):
    def write(folder, second):
        values = WEIGHTS.to(dtype, copy=True)
        if second:
            change(values)
        save_file({"w": values, "mask": torch.tensor([torch.nan, -torch.inf])}, folder / "a.safetensors")

    comparison = compare(write)
    assert [one.key for one in comparison.differences] == ["w"]
    assert bool(found(comparison)) == differs


def test_nested_aliases_in_yaml_are_not_expanded(compare):
    levels = "".join(f"a{n}: &a{n} [{','.join([f'*a{n - 1}'] * 10)}]\n" for n in range(1, 10))
    comparison = compare(lambda folder, second: (folder / "a.yaml").write_text(f"a0: &a0 {second}\n{levels}"))
    assert "too many values" in comparison.unreadable["a.yaml"]


LONG_KEY = json.dumps({"k": [0] * 20_000}).replace("k", "k" * 1_000)
EXPANDING = {
    "merges.yaml": "a0: &a0 {a: 1}\n"
    + "".join(f"a{n + 1}: &a{n + 1} {{<<: [{f'*a{n},' * 10}]}}\n" for n in range(9)),
    "empty lists.yaml": "a0: &a0 []\n"
    + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 10}]\n" for n in range(9)),
    "long key.json": LONG_KEY,
    "long key.jsonl": LONG_KEY,
}


@pytest.mark.parametrize("name", EXPANDING)
def test_a_small_output_is_not_expanded_to_a_large_one(compare, name):
    comparison = compare(lambda folder, second: (folder / name).write_text(EXPANDING[name] + "\n" * second))
    assert "the limit" in comparison.unreadable[name]


class RunsCode:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.mkdir, (self.path,)


@pytest.mark.parametrize("is_archive", [True, False])
def test_a_pickle_is_not_executed_and_is_listed(compare, tmp_path, is_archive):
    def write(folder, _):
        torch.save(RunsCode(folder / "ran"), folder / "a.pt", _use_new_zipfile_serialization=is_archive)

    comparison = compare(write)
    assert "weights_only=True" in comparison.unreadable["a.pt"]
    assert (comparison.tensors, list(tmp_path.rglob("ran"))) == (0, [])


def test_tensors_beside_and_within_other_objects_are_compared(compare):
    def write(folder, second):
        torch.manual_seed(0)
        ema = torch.nn.Linear(4, 4)
        ema.bias.data += second
        state = {"args": Namespace(folder=folder), "best": np.float64(1), "ema": ema, "epoch": 3 + second}
        torch.save(state, folder / "a.pt")

    comparison = compare(write)
    assert found(comparison) == [("a.pt", "epoch", "value"), ("a.pt", "ema._parameters.bias", "tensor")]
    assert list(comparison.unreadable) == ["a.pt"]


@pytest.mark.parametrize(("written_s", "is_late"), [(15, False), (25, True)])
def test_tensors_from_before_the_last_groups_kill_prove_nothing(compare, written_s, is_late):
    def write(folder, _):
        torch.save(WEIGHTS, folder / "a.pt")
        os.utime(folder / "a.pt", (written_s, written_s))

    kills = [
        InjectedKill(Kill(step, name), name, step, step, True)
        for step, name in ((10, "a"), (20, "b"), (30, "a"))
    ]
    assert compare(write, [Record(), Record(landed=kills)]).has_late_tensors == is_late


def test_a_file_that_was_cut_short_is_a_difference(compare):
    def write(folder, second):
        torch.save(WEIGHTS, folder / "a.pt")
        if second:
            os.truncate(folder / "a.pt", 100)

    assert found(compare(write)) == [("a.pt", "", "value")]


def test_state_files_are_compared_without_times_and_quorum_ids(compare):
    def write(folder, second):
        history = [
            {"step": 5, "loss": 0.5123 + second / 1e4, "eval_runtime": second},
            {"step": 9, "lr": 1 + second},
        ]
        state = {
            "global_step": 9 + second,
            "head": [9, 70 + second],
            "train_runtime": second,
            "log_history": history,
        }
        (folder / f"step-9-{70 + second}.json").write_text(
            json.dumps(state).replace("0.5124000000000001", "0.5124")
        )

    comparison = compare(write, [Record(identifiers={"70"}), Record(identifiers={"71"})])
    assert found(comparison) == [("step-9-*.json", "global_step", "value"), ("step-9-*.json", "lr", "curve")]


def write_log(folder, kind, points):
    if kind == "tensorboard":
        for part in (points[:2], points[2:]):  # Each writer has its own file.
            with SummaryWriter(folder) as writer:
                for step, loss in part:
                    writer.add_scalar("loss", loss, step)
    elif kind == "csv":
        (folder / "log.csv").write_text("".join(f"step,loss\n{step},{loss}\n" for step, loss in points))
    else:
        lines = (json.dumps({"step": step, "loss": loss}) for step, loss in points)
        (folder / "log.jsonl").write_text("\n".join(lines))


@pytest.mark.each_row_once
@pytest.mark.parametrize("kind", ["tensorboard", "csv", "jsonl"])
@pytest.mark.parametrize(
    ("points", "kinds"),
    [
        ([(1, 4), (2, 3), (2, 3), (3, 2), (4, 1)], []),
        ([(1, 4), (3, 2), (4, 1)], []),
        ([(1, 4), (2, 3)], ["points"]),
        ([(1, 4), (2, 3), (3, 2), (4, 1.5)], ["curve"]),
        ([(1, 4), (2, 3), (1, 2), (2, 1)], ["points", "curve"]),
    ],
    ids=["repeated", "lost-with-the-writer", "no-later-writer", "other-value", "own-counter"],
)
def test_curves_are_compared_by_step(compare, kind, points, kinds):
    killed = Record(landed=[InjectedKill(Kill(2, "a"), "a", 2, 0.0, True)])
    whole = [(1, 4), (2, 3), (3, 2), (4, 1)]
    comparison = compare(
        lambda folder, second: write_log(folder, kind, points if second else whole), [Record(), killed]
    )
    assert ([one[2] for one in found(comparison)], comparison.curves) == (kinds, 1)


def test_only_the_files_of_a_killed_save_may_differ(compare):
    def write(folder, second):
        times_s = (
            {"10.pt": 10, "20.tmp": 20, "30.pt": 30, "7.pt": 40} if second else {"20.pt": 20, "30.pt": 30}
        )
        for name, time_s in times_s.items():
            torch.save(WEIGHTS, folder / name)
            os.utime(folder / name, (time_s, time_s))

    saves = [Save(step, False, step - 1, step + 1) for step in (10, 20, 30)]
    killed = Record(saves=saves, landed=[InjectedKill(Kill(20), "a", 20, 20.5, True)])
    comparison = compare(write, [Record(saves=saves), killed])
    assert (sorted(comparison.lost), found(comparison)) == (
        ["10.pt", "20.pt", "20.tmp"],
        [("7.pt", "", "extra")],
    )


def test_a_killed_final_save_may_leave_remains_but_must_be_repeated(compare):
    staged = Staging(Path("checkpoint-20"), "a", "20").path.name

    def write(folder, second):
        remains = {f"{staged}/linked.pt": 1, "20.tmp": 20, "10.pt": 10, "7.pt": 40}
        for name, time_s in (remains if second else {"20.pt": 20}).items():
            (folder / name).parent.mkdir(exist_ok=True)
            torch.save(WEIGHTS, folder / name)
            os.utime(folder / name, (time_s, time_s))

    saves = [Save(step, step == 20, step - 1, step + 1) for step in (10, 20)]
    killed = Record(saves=saves, landed=[InjectedKill(Kill(20, last=True), "a", 20, 20.5, False)])
    comparison = compare(write, [Record(saves=saves), killed])
    assert sorted(comparison.lost) == [f"{staged}/linked.pt", "20.tmp"]
    assert found(comparison) == [("10.pt", "", "extra"), ("20.pt", "", "missing"), ("7.pt", "", "extra")]


def test_a_config_may_differ_in_the_order_of_a_set_and_in_its_source(compare):
    def write(folder, second):
        order = -1 if second else 1
        config = {
            "target_modules": ["q_proj", "v_proj"][::order],
            "sizes": [1, 2][::order],
            "layer_types": ["full", "full", "sliding"][::order],
            "labels": ["a", "bc"[second]],
            "base_model_name_or_path": "ab"[second],
        }
        (folder / "config.json").write_text(
            json.dumps(config | {"_name_or_path": "out"} if second else config)
        )

    comparison = compare(write)
    differing = [
        "sizes.0",
        "sizes.1",
        "layer_types.0",
        "layer_types.2",
        "labels.1",
        "base_model_name_or_path",
    ]
    assert [key for _, key, _ in found(comparison)] == differing
    assert [one.key for one in comparison.differences if one.kind == "order"] == ["target_modules"]


def test_a_position_in_a_list_is_not_taken_for_a_process_id(compare):
    def write(folder, _):
        (folder / "tokenizer.json").write_text(json.dumps({"merges": list("abcd")}))

    assert compare(write, [Record(pids={"1"}), Record(pids={"2"})]).differences == []


def test_ignore_takes_files_and_keys(compare):
    def write(folder, second):
        (folder / f"{second}.png").touch()
        torch.save({"ema": {"w": WEIGHTS + second}, "w": WEIGHTS}, folder / "a.pt")

    comparison = compare(write, ignored=["*.png", "ema.*"])
    assert (found(comparison), comparison.tensors) == ([], 1)
    assert matches("out/samples/1.png", ["samples"]) and not matches("out/samples2/1.png", ["samples"])


@pytest.mark.parametrize(
    ("name", "masked"),
    [
        (
            "runs/Dec27_20-11-52_node7/events.out.tfevents.1798402312.node7.4242.0",
            "runs/*_node7/events.out.tfevents.*",
        ),
        ("v0-20261227-201152/checkpoint-500", "v0-*/checkpoint-500"),
        ("outputs/2026-12-27/20-11-52/model.pt", "outputs/*/model.pt"),
        ("logs/1798402312.123456/hparams.yml", "logs/*/hparams.yml"),
        ("train.4242.log", "train.*.log"),
        ("checkpoint-4242/step_0000002000.pt", "checkpoint-4242/step_0000002000.pt"),
        ("epoch=2-step=120000.ckpt", "epoch=2-step=120000.ckpt"),
    ],
)
def test_names_lose_their_timestamps_and_keep_their_steps(name, masked):
    assert Mask(pids={"4242"}).text(name) == masked


def test_what_is_left_out():
    assert [
        key
        for key in ("train_samples_per_second", "time/step", "tokens/s", "timesteps", "loss")
        if is_timing(key)
    ] == [
        "train_samples_per_second",
        "time/step",
        "tokens/s",
    ]
    paths = [
        "/prefix/a.cpython-311.pyc",
        "__pycache__/a.pyc",
        "out/rng_state_0.pth",
        str(Path.home() / ".cache/nanochat/model.pt"),
    ]
    assert list(map(is_output, paths)) == [False, False, False, True]
