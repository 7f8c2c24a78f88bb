"""TorchTitan's features, each with a kill and a return, under the real launcher. ``matrix_rank`` has the scenario.

With ``WRITE_TITAN_MATRIX=1`` each row that runs writes its result into docs/torchtitan.md.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import re
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest
from event_logs import events_in
from forks import KEEP_FREED_MEMORY
from ports import free_port
from summaries import codes_of, texts_of

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from matrix_rows import COLUMNS, REPLAYED_STEPS, ROWS, V04, V05, Row

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.titan import assets, versions

pytestmark = [
    pytest.mark.titan,
    pytest.mark.e2e,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("titan_matrix"),
]

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
GUIDE = ROOT / "docs" / "torchtitan.md"
PAGE = HERE / "README.md"
COLUMN = "{}.{}, torch {}.{}".format(
    *versions.check_installed(), *versions.numbers(versions.installed("torch") or "")
)
ENVIRONMENT = os.environ | {
    "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "tests"), os.environ.get("PYTHONPATH", "")]),
    **KEEP_FREED_MEMORY,
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
}
BY_TABLES = """
job.dump_folder = "{dump}"
model.name = "{row.model}"
model.hf_assets_path = "{assets}/tokenizer"
training.dataset_path = "{assets}/text"
activation_checkpoint.mode = "none"
"""
BY_FUNCTION = """
run = "{row.function}"
dump_folder = "{dump}"
hf_assets_path = "{assets}/tokenizer"
dataloader.dataset_path = "{assets}/text"
"""
RUN = """
training.local_batch_size = 2
training.seq_len = 16
training.mixed_precision_param = "float32"
lr_scheduler.warmup_steps = 20
metrics.log_freq = 2
comm.trace_buf_size = 0
[fault_tolerance]
enable = true
digest_every = 1
timeout_ms = 120000
{row.own_keys}
[launch]
replicas = 2
ranks_per_replica = {row.ranks}
command = {command}
folder = "{folder}"
max_restarts = 1
deadline_s = 300
stop_grace_s = 60
[launch.env]
MATRIX_FOLDER = "{folder}"
MATRIX_MODEL = "{row.model}"
MATRIX_LAYERS = "{row.layers}"
MATRIX_NAN = "{nan}"
"""


@pytest.fixture(scope="module")
def forks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """The address of ``matrix_forks``, and the folder of the assets."""
    address, folder = uuid.uuid4().hex, tmp_path_factory.mktemp("assets")
    assets.make(folder, count=400)
    # The recipe of the documentation, and the assets where it expects them.
    (folder / "my_recipes.py").write_text(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[0])
    (folder / "outputs").mkdir()
    (folder / "outputs" / "assets").symlink_to(folder)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind("\0" + address)
        listener.listen()
        server = subprocess.Popen(
            [sys.executable, "-u", str(HERE / "matrix_forks.py"), str(listener.fileno())],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            env=ENVIRONMENT
            | {"HF_HOME": str(folder / "cache"), "PYTHONPATH": f"{ENVIRONMENT['PYTHONPATH']}:{folder}"},
            cwd=folder,
        )
    with server:
        yield address, folder
        server.kill()


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def play(row: Row, arguments: str, folder: Path, forks: tuple[str, Path]) -> str:
    """Run and judge; returns the log of replica_0."""
    file, dump = folder.with_suffix(".toml"), folder.with_name("dump")
    checkpoint = max(dump.glob("checkpoint/step-*"), key=lambda path: int(path.name[5:]), default="")
    places = {"assets": forks[1], "dump": dump, "checkpoint": checkpoint}
    command = ["python", "-S", str(HERE / "matrix_stub.py"), forks[0], "--job.config_file", str(file)]
    command += ["--training.steps=100000", *(["--debug.seed=1"] if row.seed else [])]
    command += [word.format(**places) for word in arguments.split()]
    text = (BY_FUNCTION if row.function else BY_TABLES) + RUN
    file.write_text(
        text.format(row=row, folder=folder, command=json.dumps(command), nan=row.not_finite or "", **places)
    )
    launcher = [sys.executable, "-m", "torchft_plus", "run", str(file)]
    ended = subprocess.run(launcher, env=ENVIRONMENT, capture_output=True, text=True, timeout=400)
    said = ended.stdout[-2500:] + ended.stderr
    assert ended.returncode == 0, said
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["steps"] * summary["steps_per_commit"] == int(os.readlink(folder / "end")), said
    assert summary["digests"]["compared"] and not summary["divergences"], said
    # Step times on a busy machine are not under test here.
    codes = [code for code in codes_of(summary) if code != "stall"]
    short = texts_of(summary, "short_steps")
    is_elastic = summary["steps_per_commit"] == 1 and "batch constant" not in row.arguments
    assert bool(short) == is_elastic, said
    of_loss = texts_of(summary, "loss_needs_whole_batch")
    assert all("BatchWiseLoadBalanceLoss" in one for one in of_loss), said
    assert bool(of_loss) == (COLUMN in (V04, V05) and row.model in ("qwen3", "gpt_oss")), said
    missing = texts_of(summary, "contributions_missing")
    assert all(one.startswith(f"{summary['missing_contributions']} of ") for one in missing), said
    assert bool(missing) == bool(summary["missing_contributions"]), said
    others = [
        one for one in codes if one not in ("short_steps", "loss_needs_whole_batch", "contributions_missing")
    ]
    assert others == (["steps_skipped", "nonfinite_batches"] if row.not_finite else []), said
    spawns = [
        one["replica_id"] for one in lines(folder / "events" / "launcher.jsonl") if one["kind"] == "spawn"
    ]
    assert sorted(spawns) == ["lighthouse", "replica_0", "replica_1", "replica_1"], said
    for rank in range(row.ranks):
        survivor, victim = (
            events_in(folder / "events" / f"replica_{group}.{rank}.jsonl") for group in (0, 1)
        )
        ours, theirs = (
            {one["step"]: one["digest"] for one in events if one["kind"] == "digest"}
            for events in (survivor, victim)
        )
        last = max(ours.keys() & theirs.keys())
        assert last >= summary["steps"] - 2 and ours[last] == theirs[last]
        if summary["steps_per_commit"] > 1:
            continue
        assert max(one.get("recorded_steps", 0) for one in victim) >= REPLAYED_STEPS
        assert (folder / "lock_step").exists() == row.lock_step
        if rank == 0 and "batch constant" in row.arguments:
            assert "top_up" in {one["kind"] for one in survivor}
        assert "replay_rejected" not in {one["kind"] for one in victim}
        if row.model != "llama3":
            steps = [step for path in folder.glob(f"*.{rank}.steps") for step in lines(path)]
            judge_routed_tokens(steps)
    if COLUMN in (V04, V05):
        judge_own_record(row, folder, summary["steps_per_commit"])
    return (folder / "logs" / "replica_0.0.log").read_text()


def judge_routed_tokens(steps: list[dict[str, Any]]) -> None:
    """A bias moves by the tokens of all contributors. An auxiliary loss sees only its own group's in this attempt."""
    assert {step["contributors"] for step in steps} == {1, 2}
    if steps[-1]["bias"] is None:
        (routed,) = {step["routed"] for step in steps if step["computed"]}
    else:
        (routed,) = {step["routed"] / step["shares"] for step in steps}
        assert steps[-1]["bias"] > 0
    assert routed > 0


def judge_own_record(row: Row, folder: Path, window: int) -> None:
    """The hashes of ``matrix_v04`` are equal after the return, and each share was computed in order, each batch once."""
    for rank in range(row.ranks):
        both = [lines(folder / f"replica_{group}.{rank}.own") for group in (0, 1)]
        ours, theirs = ({one["step"]: one for one in record if "step" in one} for record in both)
        after = [
            step for step, one in theirs.items() if one["returned"] and step in ours and step % window == 0
        ]
        assert after
        for key in (
            ("model", "optimizer", "ema", "rates", "tokens") if window == 1 else ("parameters", "rates")
        ):
            assert [ours[step][key] for step in after] == [theirs[step][key] for step in after], key
        assert len({ours[step]["parameters"] for step in after}) == len(after)
        assert (len({one["ema"] for one in ours.values()}) > 1) == ("optim.ema" in row.arguments)
        if "batch constant" in row.arguments:  # Its shards move between the groups.
            continue
        assert not set(both[0][-1]["share"]) & set(both[1][-1]["share"])
        for *record, last in both if window == 1 else ():
            computed = [batch for one in record for batch in one["batches"]]
            has_resumed = min(ours) > 2
            assert computed and computed == last["share"][-len(computed) if has_resumed else 0 :]


def page_with(results: dict[str, str]) -> str:
    """The page, with ``results`` by the names of rows in this environment's column."""
    before, header, table = PAGE.read_text().partition("| row | features |")
    old = {cells[0]: cells[2:] for line in table.splitlines() if (cells := line.strip("| ").split(" | "))}
    text = f"{before}{header} {' | '.join(COLUMNS)} |\n|{' --- |' * (2 + len(COLUMNS))}\n"
    for row in ROWS:
        cells = dict(zip(COLUMNS, old.get(row.name, ()), strict=False))
        if row.name in results:
            cells[COLUMN] = results[row.name]
        shown = ("n/a" if column in row.lacking else cells.get(column, "not run") for column in COLUMNS)
        text += f"| {row.name} | {row.features} | {' | '.join(shown)} |\n"
    return text


@pytest.mark.feature("FSDP2", "titan")
@pytest.mark.parametrize(
    "row",
    [
        pytest.param(row, id=row.name, marks=() if COLUMN in row.short else pytest.mark.long)
        for row in ROWS
        if COLUMN not in row.lacking
    ],
)
def test_a_killed_group_rejoins_with_each_set_of_features(
    row: Row, forks: tuple[str, Path], tmp_path: Path
) -> None:
    result = "FAILED"
    try:
        log = play(row, row.arguments, tmp_path / "first", forks)
        if row.again:
            log = play(row, f"{row.arguments} {row.again}", tmp_path / "second", forks)
        assert re.search(row.shows, log, re.DOTALL | re.IGNORECASE)
        result = "passed"
    finally:
        if os.environ.get("WRITE_TITAN_MATRIX"):
            PAGE.write_text(page_with({row.name: result}))


LOSS_TOLERANCE = 1e-5
"""Relative. Both trainers sum the same float32 terms, in a different order."""


def losses_without_failures(
    forks: tuple[str, Path], folder: Path, arguments: str, ranks: list[dict[str, str]]
) -> list[list[float]]:
    """Train the recipe of the documentation with one process per environment. Return step, loss and gradient norm."""
    command = [sys.executable, "-S", str(HERE / "matrix_stub.py"), forks[0], "--output-dir", str(folder)]
    command += ["--module", "my_recipes", "--config", "small_llama", *arguments.split()]
    shared = ENVIRONMENT | {"MATRIX_MODEL": "llama3", "MATRIX_LAYERS": "2", "MASTER_ADDR": "127.0.0.1"}
    folder.mkdir()
    with contextlib.ExitStack() as stack:
        logs, processes = [folder / f"{index}.log" for index in range(len(ranks))], []
        for own, log in zip(ranks, logs, strict=True):
            output = stack.enter_context(log.open("w"))
            processes.append(stack.enter_context(subprocess.Popen(command, env=shared | own, stdout=output)))
            stack.callback(processes[-1].kill)
        for process, log in zip(processes, logs, strict=True):
            assert process.wait(300) == 0, log.read_text()[-4000:]
    return [json.loads(one) for one in re.findall(r"exact (\[.*?\])", logs[0].read_text())]


if COLUMN in (V04, V05):

    def test_without_failures_the_losses_are_those_of_the_stock_trainer(forks, tmp_path) -> None:
        """Two groups of one rank against one job of two ranks, with two micro-batches per rank and step."""
        job = {"WORLD_SIZE": "2", "MASTER_PORT": str(free_port())}
        ranks = [job | {"RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
        stock = losses_without_failures(forks, tmp_path / "stock", "", ranks)
        flags = "--debug.seed 1 --training.num_tokens_per_train_step 256 --comm.trace_buf_size 0"
        flags += " --training.mixed_precision_param float32"
        flags += (
            " --fault_tolerance.enable --fault_tolerance.group_size 2 --fault_tolerance.min_replica_size 2"
        )
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=2, expected_replicas=2) as lighthouse:
            group = {
                "WORLD_SIZE": "1",
                "RANK": "0",
                "LOCAL_RANK": "0",
                "TORCHFT_LIGHTHOUSE": lighthouse.address(),
            }
            groups = [group | {"REPLICA_ID": index, "MASTER_PORT": str(free_port())} for index in "01"]
            ours = losses_without_failures(forks, tmp_path / "ours", flags, groups)
        assert [step for step, _, _ in stock] == list(range(1, 21)) and stock[-1][1] < stock[0][1] - 1
        print("largest relative differences:", abs(numpy.array(ours) / stock - 1).max(axis=0))
        numpy.testing.assert_allclose(ours, stock, rtol=LOSS_TOLERANCE)


def test_the_docs_list_exactly_these_rows() -> None:
    assert PAGE.read_text() == page_with({})
