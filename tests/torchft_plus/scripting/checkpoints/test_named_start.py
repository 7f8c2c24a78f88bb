"""Which checkpoint a restart loads if the script names one. tests/contract covers the front ends under the launcher."""

import shutil
import signal

import pytest
import torch

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Head, Manager, prepare
from torchft_plus.core.manager.job.resuming.named_start import OwnSaves
from torchft_plus.core.manager.job.resuming.run_checkpoints import folder_around
from torchft_plus.core.process.own_saves import (
    FIRST_START_VARIABLE,
    OWN_SAVES_VARIABLE,
    RUN_ID_VARIABLE,
    own_saves_folder,
)


def start(source, output, stop, habit=""):
    """Train up to ``stop``, with a save at every second step. Return the step that was loaded."""
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False)
        try:
            layer = torch.nn.Linear(2, 200)
            model, optimizer = prepare(manager, layer, torch.optim.SGD(layer.parameters(), 0.1))
            manager.load_checkpoint(source)
            loaded = manager.current_step()
            if habit == "lowers the rate":
                optimizer.param_groups[0]["lr"] /= 10
            elif habit == "resets a row":
                layer.weight.data[-1] = 0
            for step in manager.steps(stop):
                optimizer.zero_grad()
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                if step % 2:
                    manager.save_checkpoint(output, keep=None)
                elif habit == "saves other weights" and step + 1 < stop:
                    layer.weight.data.neg_()
                    manager.save_checkpoint(output.parent / "average")
                    layer.weight.data.neg_()
                elif habit == "leaves in an evaluation" and step + 1 == stop:
                    manager._on_sigterm(signal.SIGTERM, None)
                    with pytest.raises(GracefulExit):
                        manager.exit_if_requested()
            return loaded
        finally:
            manager.shutdown()


@pytest.fixture
def named(tmp_path, monkeypatch):
    """The checkpoint of step 2, beside those that an earlier run has saved up to step 8."""
    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path / "own"))
    start(tmp_path / "out", tmp_path / "out", 8)
    assert not (tmp_path / "own").exists()
    return next(tmp_path.glob("out/step-2-*"))


@pytest.mark.variants(ci=3)
@pytest.mark.parametrize(
    ("stop", "habit", "expected"),
    [
        (3, "", 2),
        (5, "", 4),
        (5, "lowers the rate", 2),
        (5, "resets a row", 2),
        (5, "leaves in an evaluation", 5),
    ],
)
def test_a_restart_loads_the_runs_own_checkpoint(named, stop, habit, expected):
    assert start(named, named.parent, stop, habit) == 2
    assert start(named, named.parent, 0) == expected


def test_a_missing_checkpoint_and_one_of_other_weights_are_skipped(named, tmp_path):
    start(named, tmp_path / "new", 7, "saves other weights")
    shutil.rmtree(next(tmp_path.glob("new/step-6-*")))
    assert start(named, tmp_path / "new", 0) == 4


def test_the_list_serves_only_its_run_and_its_name(named, tmp_path, monkeypatch):
    start(named, named.parent, 5)
    assert start(next(tmp_path.glob("out/step-6-*")), named.parent, 0) == 6
    with monkeypatch.context() as patch:
        patch.setenv("TORCHFT_PLUS_CHAIN", "7")
        assert start(named, named.parent, 0) == 2
    (tmp_path / "own/replica_0.json").write_text("[" * 2_000_000)
    assert start(named, named.parent, 0) == 2


def test_a_restart_on_other_machines_continues_and_a_new_submission_goes_back(named, tmp_path, monkeypatch):
    def launch(run_id, stop):
        shutil.rmtree(tmp_path / "own", ignore_errors=True)
        monkeypatch.setenv(RUN_ID_VARIABLE, run_id)
        monkeypatch.setenv(FIRST_START_VARIABLE, "1")
        return start(named, named.parent, stop)

    assert [launch("first", 5), launch("first", 7), launch("first", 0), launch("second", 0)] == [2, 4, 6, 2]


@pytest.mark.parametrize(("max_restarts", "expected"), [("3", ["/step-4"]), ("0", [])])
def test_a_list_lasts_as_long_as_the_torchrun_that_restarts(tmp_path, monkeypatch, max_restarts, expected):
    def own_saves(torchrun, attempt):
        monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", f"{tmp_path}/{torchrun}/attempt_{attempt}/0/error.json")
        return OwnSaves("/named", "replica_0")

    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", max_restarts)
    heads = {"/step-4": Head(4, 1)}
    own_saves("none_a", 0).add("/step-4", Head(4, 1))
    assert own_saves("none_a", 1).newest(heads.get) == expected
    assert own_saves("none_b", 1).newest(heads.get) == []


def test_one_lasting_folder_is_enough_for_the_list(tmp_path, monkeypatch):
    (tmp_path / "unwritable").touch()
    folders = [str(tmp_path / "unwritable"), f"memory://{tmp_path.name}/out", str(tmp_path / "lost")]
    heads = {"/step-4": Head(4, 1)}
    OwnSaves("/named", "replica_0", folders).add("/step-4", Head(4, 1))
    assert not (tmp_path / "lost").exists(), "a run without an id has changed the folder of its checkpoint"
    monkeypatch.setenv(RUN_ID_VARIABLE, "run")
    own = OwnSaves("/named", "replica_0", folders)
    own.add("/step-4", Head(4, 1))
    own._storing.result(60)
    shutil.rmtree(tmp_path / "lost")
    assert OwnSaves("/named", "replica_1", folders).newest(heads.get) == ["/step-4"]


@pytest.mark.parametrize(
    ("named", "expected"),
    [
        ("/out/step-2/", ["/out"]),
        ("s3://bucket/out/last.ckpt", ["s3://bucket/out"]),
        ("s3://bucket/", []),
        ("https://example.org/models/base.ckpt", []),
    ],
)
def test_the_folder_around_a_checkpoint(named, expected):
    assert folder_around(named) == expected


def test_a_file_counts_with_the_step_that_it_holds(tmp_path, monkeypatch):
    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path))
    own = OwnSaves("/named", "replica_0")
    for path, step in (("/last", 2), ("/best", 3), ("/last", 3)):
        own.add(path, Head(step, 1))
    assert own.newest({"/last": Head(2, 1), "/best": Head(3, 1)}.get) == ["/best", "/last"]


def test_only_the_jobs_of_one_chain_share_a_folder(tmp_path):
    def folders(*chains):
        return {
            own_saves_folder(tmp_path / str(job), True, {"TORCHFT_PLUS_CHAIN": chain})
            for job, chain in enumerate(chains)
        }

    assert [len(folders(*chains)) for chains in (("7", "7"), ("7", "8"), ("", ""))] == [1, 2, 2]
