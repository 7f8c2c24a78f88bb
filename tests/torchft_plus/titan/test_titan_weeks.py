"""torchtitan's own loaders, savers and validator, under the conditions of a long run."""

from __future__ import annotations

import importlib.util
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import LOSS, TENSORBOARD, Runs

from torchft_plus.titan import versions

pytestmark = [pytest.mark.titan, pytest.mark.timeout(600)]
A, B = "replica_0", "replica_1"


@pytest.fixture
def runs(tmp_path: Path) -> Iterator[Runs]:
    started = Runs(tmp_path)
    yield started
    started.close()


def batches(runs: Runs, name: str) -> list[str]:
    return re.findall(r"batch (\[[\d, ]+\])", runs.log(name))


@pytest.mark.long
@pytest.mark.e2e
@pytest.mark.parametrize(
    ("seed", "workers"), [(False, 0), pytest.param(True, 1, marks=pytest.mark.torchtitan("0.2", "0.3"))]
)
def test_a_joiner_that_is_far_behind_rereads_little_data_and_saves_on_sigterm(
    runs: Runs, seed: bool, workers: int
) -> None:
    runs.text = runs.text.replace("seed = 42", "seed = 42" if seed else "")
    runs.text += "reader_state_every = 10\ncheckpoint_on_sigterm = true\n[checkpoint]\nenable = true\ninterval = 1000\n"
    runs.text += f"[training.dataloader]\nnum_workers = {workers}\n"
    runs.start_lighthouse(expected=2)
    survivor = runs.start(A, 10_000, groups=2)
    victim = runs.start("first", 10_000, groups=2, REPLICA_ID=B, TITAN_READ_S="0")

    def contributions() -> int:
        return sum(event["contributed"] for event in runs.events(B, "commit"))

    runs.until(lambda: contributions() >= 48, 200, "48 steps")
    victim.terminate()
    assert victim.wait(100) == 0, runs.tails()
    position, catching_up = contributions(), len(runs.events(B, "commit")) - contributions()
    (left_behind,) = (runs.folder / "dump" / "checkpoint").glob("step-*/.metadata")
    left_behind.write_bytes(b"damaged")
    again = runs.start("second", 10_000, groups=2, REPLICA_ID=B, TITAN_READ_S="0.15")
    runs.until(lambda: contributions() > position or again.poll() is not None, 200, "its return")
    for process in (survivor, again):
        process.terminate()
    assert [survivor.wait(100), again.wait(100)] == [0, 0], runs.tails()
    assert len(runs.events(B, "commit")) - contributions() - catching_up > 2, (
        "the survivor trained while the reader moved"
    )
    assert "no checkpoint is read" in runs.log("second")
    # A worker may read the first batches twice, because it starts when the initial state is taken.
    first, second = list(dict.fromkeys(batches(runs, "first"))), batches(runs, "second")
    state = position // 16 * 16 - 32  # The last one that 32 checked batches have followed.
    if workers and versions.check_installed() >= (0, 3):  # Those of 0.2 take a snapshot after every batch.
        state -= state % 10  # The loader resumes from its workers' last snapshot.
    assert first[state - 1] not in second
    assert second[second.index(first[state]) :][:32] == first[state : state + 32]
    assert not runs.events(B, "samples_lost")
    last = max(runs.events(name, "commit")[-1]["step"] for name in (A, B))
    assert (runs.folder / "dump" / "checkpoint" / f"step-{last}" / ".metadata").exists()


@pytest.mark.e2e
@pytest.mark.parametrize("damaged", ["__0_0.distcp", pytest.param(".metadata", marks=pytest.mark.long)])
def test_a_damaged_checkpoint_is_skipped_and_a_model_only_one_is_refused(runs: Runs, damaged: str) -> None:
    runs.text += "reader_state_every = 3\n[checkpoint]\nenable = true\ninterval = 4\n"
    runs.start_lighthouse(expected=1)

    def run(name: str, *arguments: str) -> int:
        arguments += (TENSORBOARD,)
        return runs.start(name, 8, "--fault_tolerance.job_id", name, *arguments, TITAN_READ_S="0").wait(200)

    if damaged == ".metadata":  # The client takes seconds to start, so only the long test has it.
        runs.enable_wandb()
    assert run("straight", "--checkpoint.no_last_save_model_only") == 0, runs.tails()
    straight = runs.metrics()
    file = runs.folder / "dump" / "checkpoint" / "step-8" / damaged
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    assert run("resumed") == 0, runs.tails()
    assert "step-8 is damaged" in str(runs.events(A, "warning"))
    assert runs.result("resumed") == runs.result("straight")
    assert batches(runs, "resumed") == batches(runs, "straight")
    resumed, calm = runs.metrics(), "ft/seconds_since_failure"
    assert resumed[LOSS] == straight[LOSS] and len(resumed[LOSS]) == 8
    assert resumed[calm][5] == 0 < straight[calm][5], "the new points replace those that were rolled back"
    assert resumed["ft/batches_lost"][8] == 0
    if runs.wandb:
        assert runs.wandb.points(LOSS) == list(straight[LOSS].items())
        assert "new ones follow from step 9" in runs.log("resumed")
    if versions.check_installed() >= (0, 5):  # It keeps an export apart, where an older version did not.
        shutil.rmtree(file.parent)
        (file.parents[1] / "exports/step-8").rename(file.parent)
    assert run("after") == 2, runs.tails()
    assert "checkpoint.last_save_model_only" in runs.log("after") and "Traceback" not in runs.log("after")


@pytest.mark.e2e
@pytest.mark.parametrize("mode", ["disabled", pytest.param("async", marks=pytest.mark.long)])
def test_a_full_disk_does_not_end_the_run_but_the_end_of_the_data_does(runs: Runs, mode: str) -> None:
    runs.text += f"[checkpoint]\nenable = true\ninterval = 2\nasync_mode = '{mode}'\n"
    runs.text += "[validation]\nenable = true\nfreq = 3\nsteps = 1\nlocal_batch_size = 1\nseq_len = 32\n"
    runs.text += "dataset = 'c4_test'\ndataset_path = '{folder}/text'\n"
    full = runs.folder / "dump" / "checkpoint" / "step-2"
    full.mkdir(parents=True)
    (full / "__0_0.distcp").symlink_to("/dev/full")
    (unfinished := full.with_name("step-1")).mkdir()  # Another group may still be writing it.
    runs.start_lighthouse(expected=1)
    assert runs.start(A, 100, TITAN_BATCHES="7").wait(200) == 78, runs.tails()
    assert "out of data at step 7 of 100" in runs.events(A, "fatal")[0]["reason"]
    (failure,) = runs.events(A, "not_saved")
    assert failure["step"] == 2 and "No space left" in failure["text"] and not full.exists()
    assert (full.with_name("step-6") / ".metadata").exists() and unfinished.exists()
    assert {event["activity"] for event in runs.events(A, "busy")} == {"saving", "validating", ""}


@pytest.mark.long
def test_a_torchtitan_error_before_the_first_step_gives_status_2(runs: Runs) -> None:
    assert runs.start(A, 5, "--training.dataset", "none").wait(200) == 2, runs.tails()
    old = versions.check_installed() < (0, 4)  # With 0.4 the plugin looks the dataset up itself.
    assert (
        "this configuration cannot be trained: ValueError: Dataset none" if old else "'none'"
    ) in runs.log(A)


@pytest.mark.e2e
@pytest.mark.torchtitan("0.3", "0.4", "0.5")
def test_an_override_of_the_loader_keeps_the_share(runs: Runs) -> None:
    runs.start_lighthouse(expected=2)
    override = ("--override.imports", "own_loader.fresh")
    runs.text += "gradient_codec = 'bf16'\nbucket_cap_mb = 1\n"
    started = [runs.start(name, 2, *override, groups=2, REPLICA_ID=name, TITAN_READ_S="0") for name in (A, B)]
    assert [process.wait(200) for process in started] == [0, 0], runs.tails()
    assert "Applied 1 override" in runs.log(A)
    assert int(re.findall(r"gradients are averaged in (\d+) buckets", runs.log(A))[0]) > 10
    assert runs.result(A) == runs.result(B)
    assert batches(runs, A) and not set(batches(runs, A)) & set(batches(runs, B))


@pytest.mark.long
def test_diloco_leaves_within_a_window_and_resumes_from_its_last_sync(runs: Runs) -> None:
    runs.text += (
        "semi_sync_method = 'diloco'\nsync_steps = 10\nreader_state_every = 5\ncheckpoint_on_sigterm = true\n"
    )
    runs.text += "[checkpoint]\nenable = true\n"
    runs.start_lighthouse(expected=1)
    first = runs.start("first", 20, TITAN_READ_S="0.5", TORCHFT_PLUS_STOP_GRACE_MS="1")
    runs.until(lambda: len(batches(runs, "first")) >= 12, 200, "twelve inner steps")
    first.terminate()
    assert first.wait(100) == 0, runs.tails()
    assert [path.name for path in (runs.folder / "dump" / "checkpoint").iterdir()] == ["step-10"]
    assert runs.start("second", 20, TITAN_READ_S="0").wait(200) == 0, runs.tails()
    assert batches(runs, "second")[:12] == batches(runs, "first")[:12]
    assert [event["step"] for event in runs.events(A, "commit")] == [1, 2]
