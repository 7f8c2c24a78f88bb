"""TorchTitan's features, each with a kill and a return, under the real launcher. ``matrix_rank`` has the scenario."""

from __future__ import annotations

import importlib.util
import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
from support import forks
from support.event_logs import events_in
from support.summaries import codes_of, texts_of

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from matrix_rows import REPLAYED_STEPS, ROWS, Row

from torchft_plus.titan import assets

pytestmark = [pytest.mark.titan, pytest.mark.timeout(900), pytest.mark.xdist_group("titan_matrix")]

HERE = Path(__file__).parent
PRELOAD = (*forks.TITAN, *(f"torchtitan_recipes.tests.models.{model}" for model in ("llama3", "deepseek_v3")))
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
batch = "{row.batch}"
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


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def play(row: Row, place: Path) -> str:
    """Run and judge; returns the log of replica_0."""
    file, folder = place / "run.toml", place / "run"
    assets.make(place, count=400)
    places = {"assets": place, "dump": place / "dump"}
    command = ["python", str(HERE / "matrix_rank.py"), "--job.config_file", str(file)]
    command += ["--training.steps=100000", *(["--debug.seed=1"] if row.seed else [])]
    command += [word.format(**places) for word in row.arguments.split()]
    text = (BY_FUNCTION if row.function else BY_TABLES) + RUN
    file.write_text(
        text.format(row=row, folder=folder, command=json.dumps(command), nan=row.not_finite or "", **places)
    )
    launcher = ["python", forks.LAUNCHER, "run", str(file)]
    environment = os.environ | {"HF_HUB_OFFLINE": "1"}
    ended = forks.run(launcher, preload=PRELOAD, env=environment, capture_output=True, text=True, timeout=400)
    said = ended.stdout[-2500:] + ended.stderr
    assert ended.returncode == 0, said
    summary = json.loads((folder / "summary.json").read_text())
    assert summary["steps"] * summary["steps_per_commit"] == int(os.readlink(folder / "end")), said
    assert summary["digests"]["compared"] and not summary["divergences"], said
    # Step times on a busy machine are not under test here.
    codes = [code for code in codes_of(summary) if code != "stall"]
    short = texts_of(summary, "short_steps")
    is_elastic = summary["steps_per_commit"] == 1 and row.batch == "elastic"
    assert bool(short) == is_elastic, said
    of_loss = texts_of(summary, "loss_needs_whole_batch")
    assert all("BatchWiseLoadBalanceLoss" in one for one in of_loss), said
    assert bool(of_loss) == (row.model == "qwen3"), said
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
        if rank == 0 and row.batch == "constant":
            assert "top_up" in {one["kind"] for one in survivor}
        assert "replay_rejected" not in {one["kind"] for one in victim}
        if row.model != "llama3":
            steps = [step for path in folder.glob(f"*.{rank}.steps") for step in lines(path)]
            judge_routed_tokens(steps)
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
        if row.batch == "constant":  # Its shards move between the groups.
            continue
        assert not set(both[0][-1]["share"]) & set(both[1][-1]["share"])
        for *record, last in both if window == 1 else ():
            computed = [batch for one in record for batch in one["batches"]]
            assert computed and computed == last["share"]


@pytest.mark.e2e
@pytest.mark.feature("FSDP2", "titan")
@pytest.mark.variants(ci=0, long=2)
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_a_killed_group_rejoins_with_each_set_of_features(row: Row, tmp_path: Path) -> None:
    log = play(row, tmp_path)
    assert [pattern for pattern in row.shows if not re.search(pattern, log, re.IGNORECASE)] == []


def test_the_docs_list_exactly_these_rows() -> None:
    listed = re.findall(r"^\| (\w+) \| (.*) \|$", (HERE / "README.md").read_text(), re.MULTILINE)
    assert listed[1:] == [(row.name, row.features) for row in ROWS]
