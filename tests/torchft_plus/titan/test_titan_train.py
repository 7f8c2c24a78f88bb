"""Whole runs of the installed torchtitan, each in its own processes."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

if importlib.util.find_spec("torchtitan") is None:  # Importing it needs our patches.
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import LOSS, PROCESS, ROOT, TENSORBOARD, Runs

from torchft_plus.config.strict_table import ConfigError
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read

pytestmark = [pytest.mark.titan, pytest.mark.timeout(400)]

EMA = {"TITAN_EMA": "1"}
"""With torchtitan 0.4, the results then include a hash of the EMA."""
CONFIGS = sorted((ROOT / "configs").glob("llama3_*.toml"))


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    started = Runs(tmp_path)
    yield started
    started.close()


@pytest.mark.e2e
def test_one_replica_alone_equals_the_stock_trainer_bit_for_bit(runs: Runs) -> None:
    """This also holds if some attempts are refused, since a refused step changes nothing. Two micro-batches a step."""
    two = ("--training.global_batch_size", "2")
    runs.start_lighthouse(expected=1)
    first = [
        runs.start("stock", 5, *two, "--fault_tolerance.enable=false", **EMA),
        runs.start("alone", 5, *two, **EMA),
    ]
    assert [process.wait(120) for process in first] == [0, 0], runs.tails()
    spoilt = ("--fault_tolerance.job_id", "spoilt")
    second = [
        runs.start("refused", 5, *two, TITAN_REFUSE="1,3,4,7", **EMA),
        runs.start("infinite", 6, *two, *spoilt, TENSORBOARD, TITAN_INFINITE="4", REPLICA_ID="0"),
    ]
    assert [process.wait(120) for process in second] == [0, 0], runs.tails()
    stock, alone, refused, infinite = map(runs.result, ("stock", "alone", "refused", "infinite"))
    assert [stock.pop("plugin"), alone.pop("plugin"), refused.pop("plugin")] == [False, True, True]
    assert (stock["step"], stock["tokens"]) == (5, 320)
    assert alone == stock
    assert refused == stock
    commits = [event["step"] for event in runs.events("replica_0", "commit")]
    assert commits.count(5) == 2  # The runs "alone" and "infinite".
    # A non-finite step is counted and its batches are consumed, but no update is applied and no group exits.
    assert [event["step"] for event in runs.events("replica_0", "skip")] == [2]
    assert (infinite["step"], infinite["tokens"]) == (6, 320)
    assert infinite["parameters"] != stock["parameters"]
    tags = runs.metrics()
    assert list(tags["ft/contributors"].values()) == [1, 0, 1, 1, 1, 1]
    assert list(tags["ft/skips"].values()) == [0, 1, 1, 1, 1, 1]
    assert list(tags["ft/batches_lost"].values()) == [0, 2, 2, 2, 2, 2]


@pytest.mark.long
def test_experts_of_one_replica_alone_are_balanced_as_by_the_stock_trainer(runs: Runs) -> None:
    runs.start_lighthouse(expected=1)
    for name, enable in (("stock", "false"), ("alone", "true")):
        process = runs.start(name, 3, "--model.name", "deepseek_v3", f"--fault_tolerance.enable={enable}")
        assert process.wait(180) == 0, runs.tails()
    assert runs.result("alone") == runs.result("stock") | {"plugin": True}


@pytest.mark.e2e
@pytest.mark.long
def test_a_killed_group_heals_to_the_same_bits_and_resumes_its_data_position(runs: Runs) -> None:
    steps = 90
    runs.start_lighthouse(expected=2)
    survivor = runs.start("replica_1", steps, TENSORBOARD, groups=2, REPLICA_ID="replica_1", **EMA)
    victim = runs.start("replica_0", steps, TENSORBOARD, groups=2, **EMA)
    runs.until(lambda: len(runs.events("replica_0", "commit")) >= 5, 120, "five steps")
    victim.kill()
    victim.wait()
    killed = len(runs.events("replica_0", "commit"))
    again = runs.start("replica_0", steps, TENSORBOARD, groups=2, **EMA)
    assert [survivor.wait(200), again.wait(30)] == [0, 0], runs.tails()
    commits = runs.events("replica_1", "commit")
    assert [event["step"] for event in commits] == list(range(1, steps + 1)), "the survivor lost a step"
    assert runs.events("replica_0", "in_sync"), "the group that came back never was in sync"
    one, other = runs.result("replica_1"), runs.result("replica_0")
    assert one == other and runs.log("replica_0").count("no weights are drawn") == 1
    digests: dict[tuple[int, int], set[str]] = {}
    for replica in ("replica_1", "replica_0"):
        for event in runs.events(replica, "digest"):
            digests.setdefault((event["step"], event["quorum_id"]), set()).add(event["digest"])
    assert all(len(found) == 1 for found in digests.values())
    contributed = [event for event in runs.events("replica_0", "commit") if event["contributed"]]
    assert killed < len(contributed) < steps
    # Each batch of 32 tokens was committed once by one group: the totals of both agree with what was contributed.
    assert one["tokens"] == 32 * (steps + len(contributed))
    # The victim was the first of the quorum, and so the writer of the metrics.
    tags = runs.metrics()
    assert tags[LOSS] == pytest.approx({e["step"]: e["scalars"]["loss"] / e["contributors"] for e in commits})
    assert tags["ft/contributors"] == {event["step"]: event["contributors"] for event in commits}
    alone = next(e["step"] for before, e in pairwise(commits) if e["contributors"] < before["contributors"])
    assert tags["ft/seconds_since_failure"][alone] == tags["ft/batches_lost"][steps] == 0
    assert tags["ft/quorums"][steps] > tags["ft/quorums"][1] == 1
    assert 0 < tags["ft/goodput"][steps] < 1
    assert tags["ft/heal_seconds"][steps] > 0, "the writer tells of the other group's healing"
    assert "ft_groups/tokens_per_second/1" in tags
    described = set(re.findall(r"^\| `(ft/\w+)`", (ROOT / "docs/monitoring.md").read_text(), re.MULTILINE))
    assert {tag for tag in tags if tag.startswith("ft/")} == described - {"ft/syncs"}


@pytest.fixture
def settings() -> Any:
    version = versions.check_installed()
    return lambda config: load_adapter(version).settings(complete(config, version))


@pytest.mark.parametrize("file", CONFIGS, ids=lambda file: file.stem)
def test_shipped_run_files_become_torchtitans_own_config(file: Path, settings: Any) -> None:
    arguments = ["--job.config_file", str(file), "--training.steps", "80"]
    config = settings(read(arguments, {"TORCHFT_LIGHTHOUSE": "lighthouse:1"}))
    large = "8b" in file.stem
    assert config.training.steps == 80
    dtype = (
        config.precision.param_dtype
        if versions.check_installed() >= (0, 5)
        else config.training.mixed_precision_param
    )
    assert dtype == ("bfloat16" if large else "float32")
    if versions.check_installed() >= (0, 4):
        length, saves, schedule = (
            config.model.max_context_length,
            config.checkpointer,
            config.optim.lr_scheduler,
        )
        assert len(config.model.layers) == (32 if large else 6)
    else:
        length, saves, schedule = config.training.seq_len, config.checkpoint.enable, config.lr_scheduler
        name = config.model.flavor if hasattr(config, "model") else config.model_spec.flavor
        assert name == ("8B" if large else "debugmodel")
    assert (length, bool(saves), schedule.warmup_steps) == ((8192, True, 2000) if large else (64, False, 5))


def test_torchtitans_own_arguments_are_applied_and_its_refusals_are_reported(
    tmp_path: Path, settings: Any
) -> None:
    file = tmp_path / "run.toml"

    def load(text: str, *arguments: str) -> Any:
        file.write_text(text)
        return settings(read(["--job.config_file", str(file), *arguments], {}))

    loaded = load("[checkpoint]\nasync_mode = 'async'\n", "--checkpoint.enable", "--debug.no_deterministic")
    version = versions.check_installed()
    checkpoint = loaded.checkpointer if version >= (0, 4) else loaded.checkpoint
    assert (checkpoint.async_mode, getattr(checkpoint, "enable", True)) == ("async", True)
    assert loaded.debug.deterministic is False
    if version >= (0, 4):
        with pytest.raises(ConfigError, match="no_such_key"):
            load("", "--training.no_such_key", "1")
    else:
        with pytest.raises(SystemExit) as ended:
            load("", "--training.no_such_key", "1")
        assert ended.value.code == 2
    if version >= (0, 3):
        for text, part in {
            "[model]\nflavor = '9B'": "model.flavor is '9B', expected one of debugmodel",
            "[model]\nname = 'llama9'": "model.name is 'llama9'",
            "[experimental]\ncustom_import = 'own'": "experimental.custom_import has no counterpart",
            "[checkpoint]\nenable = true\nkeep_latest_k = 1": "torchtitan rejects the configuration",
            "[validation]\nenable = true\nseq_len = 4": "validation.seq_len is 4",
        }.items():
            with pytest.raises(ConfigError, match=part):
                load(text)


@pytest.mark.e2e
def test_one_group_writes_the_checkpoint_and_all_resume_from_it(runs: Runs) -> None:
    """Both groups exit and restart from the head on disk, at the same data position."""
    disk = ["--checkpoint.enable", "--checkpoint.interval", "2", "--checkpoint.no_last_save_model_only"]
    replicas = ("replica_0", "replica_1")

    def start(run: str, steps: int, *arguments: str) -> list[Any]:
        every = ("--lr_scheduler.total_steps", "8", "--fault_tolerance.job_id", run, *arguments)
        # Otherwise one would continue alone while the other saves, with different gradients than the uninterrupted run.
        every += ("--fault_tolerance.min_replica_size", "2")
        return [
            runs.start(f"{replica}-{run}", steps, *every, groups=2, REPLICA_ID=replica)
            for replica in replicas
        ]

    def end(run: str, started: list[Any]) -> dict[str, Any]:
        """Wait for both groups, and return their common result."""
        assert [process.wait(150) for process in started] == [0, 0], runs.tails()
        one, other = (runs.result(f"{replica}-{run}") for replica in replicas)
        assert one == other
        return one

    runs.start_lighthouse(expected=2)
    first, straight = start("first", 4, *disk), start("straight", 8)
    end("first", first)
    folders = sorted(path.name for path in (runs.folder / "dump" / "checkpoint").iterdir())
    assert folders == ["step-2", "step-4"]
    saves = [runs.log(f"{replica}-first").count("Saving the checkpoint") for replica in replicas]
    assert sum(saves) == len(folders), "each is written by one group"
    # Use a new job. In the old one, the Lighthouse would let the first arrival continue alone and heal the other.
    resumed = end("second", start("second", 8, *disk))
    assert (resumed["step"], resumed["tokens"]) == (8, 8 * 2 * 32)
    assert end("straight", straight) == resumed, "a run without a stop comes to the same"


@pytest.mark.long
@pytest.mark.parametrize("replay", ["", "wrong"], ids=["right", "wrong"])
def test_only_a_wrong_replay_is_rejected_and_the_groups_end_equal(
    runs: Runs, monkeypatch: pytest.MonkeyPatch, replay: str
) -> None:
    first, second = "replica_0", "replica_1"
    steps, environment = 90, {"TRAINER_INNER": str(PROCESS), "TRAINER_REPLAY": replay}
    monkeypatch.setattr("titan_runs.PROCESS", ROOT / "tests/e2e/slow_replay.py")
    runs.start_lighthouse(expected=1)
    survivor = runs.start(first, steps, groups=2, **environment)
    runs.until(lambda: bool(runs.events(first, "commit")), 120, "a step")
    joiner = runs.start(second, steps, groups=2, REPLICA_ID=second, **environment)
    assert [survivor.wait(200), joiner.wait(30)] == [0, 0], runs.tails()
    assert [event["step"] for event in runs.events(first, "commit") if event["contributed"]] == [
        *range(1, steps + 1)
    ]
    assert (
        runs.events(second, "caught_up")[0]["recorded_steps"]
        and runs.events(second, "commit")[-1]["contributed"]
    )
    assert len(runs.events(second, "replay_rejected")) == bool(replay)
    assert runs.result(first) == runs.result(second)
