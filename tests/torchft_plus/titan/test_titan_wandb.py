"""Changes of the writer with the real wandb. The oracle is what `wandb sync` sends to a server on loopback."""

import importlib
import importlib.util
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

if importlib.util.find_spec("wandb") is None:  # torchtitan installs it.
    pytest.skip("needs torchtitan", allow_module_level=True)

from in_process import CONSTANT, STOCK, saving
from wandb_server import WandbServer

from torchft_plus.titan.metrics import wandb_files
from torchft_plus.titan.metrics.handover import Row, Term
from torchft_plus.titan.metrics.shared_logger import SharedLogger
from torchft_plus.titan.metrics.wandb_sink import WandbSink

pytestmark = [pytest.mark.titan, pytest.mark.slow, pytest.mark.torchtitan("0.4", "0.5")]
FIRST = Term("1", "1", 0, 0)
LOSS = "loss_metrics/global_avg_loss"


@pytest.fixture
def server(tmp_path, monkeypatch):
    server = WandbServer(tmp_path)
    own = {"WANDB_MODE": "offline", "WANDB_SILENT": "true", "WANDB_CONSOLE": "off"}
    for name, value in (server.environment | own).items():
        monkeypatch.setenv(name, value)
    yield server
    importlib.import_module("wandb").teardown()
    server.close()


def synced(server, folder, name="loss"):
    (runs,) = {run.parent for run in folder.glob("*/wandb/offline-run-*")}
    command = ["env", "WANDB_MODE=online", sys.executable, "-m", "wandb", "sync", str(runs)]
    subprocess.run(command, check=True, capture_output=True, timeout=120)
    return server.points(name)


def trained(folder, steps, loss, term, **more):
    """Return the closed curve of a group that is the writer from ``term.from_step``, and what it has reported."""
    curve, losses = SharedLogger(WandbSink(str(folder), {})), []
    curve.on_handover.append(lambda handover: losses.append(handover.loss(lambda _: True, False)))
    for step in steps:
        curve.committed(step, term if step > term.from_step else None)
        curve.log({"loss": loss, **more}, step)
    curve.close()
    return [str(loss) for loss in losses if loss]


def cut_within(file, step):
    """Leave the file as a kill would, with a part of that step's row."""
    data = file.read_bytes()
    end = data.index(b"_step\x82\x01%c%d" % (len(str(step)), step))
    file.write_bytes(data[:end])


@pytest.mark.long
@pytest.mark.variants(long=1)
@pytest.mark.parametrize("is_named", [False, True], ids=["within init", "before the first flush"])
def test_a_writer_that_was_killed_at_its_start_does_not_spoil_the_upload(server, tmp_path, is_named):
    trained(tmp_path, range(1, 3), 1, FIRST)
    (file,) = tmp_path.glob("*/wandb/offline-run-*/*.wandb")
    file.write_bytes(file.read_bytes()[:7])
    if not is_named:
        (tmp_path / "1/wandb/writers-1/0").write_text("")
    assert not trained(tmp_path, range(1, 5), 2, replace(FIRST, from_step=2))
    assert synced(server, tmp_path) == [(step, 2) for step in range(1, 5)]
    assert file.with_suffix(".unusable").exists()


@pytest.mark.variants(ci=1, long=1)
@pytest.mark.parametrize("kept", [4, 0, 7], ids=["some rows", "no row", "all rows"])
def test_each_step_arrives_once_after_a_writer_was_killed(server, tmp_path, kept):
    trained(tmp_path, range(1, 9), 1, FIRST)
    (file,) = tmp_path.glob("*/wandb/offline-run-*/*.wandb")
    cut_within(file, kept + 1)
    assert not trained(tmp_path, range(1, 13), 2, replace(FIRST, from_step=8))
    assert synced(server, tmp_path) == [(step, 1 if step <= kept else 2) for step in range(1, 13)]


@pytest.mark.long
def test_rows_that_a_replaced_writer_adds_late_move_no_step(server, tmp_path):
    trained(tmp_path, range(1, 9), 1, FIRST)
    (file,) = tmp_path.glob("*/wandb/offline-run-*/*.wandb")
    whole = file.read_bytes()
    cut_within(file, 5)
    sink = WandbSink(str(tmp_path), {})
    sink.write([Row(step, 0, {"loss": 2}) for step in range(sink.open(replace(FIRST, from_step=8)), 11)])
    file.write_bytes(whole)
    wandb_files.WriterFiles(tmp_path / "1/wandb", "1")
    with pytest.raises(FileExistsError):
        sink.write([Row(11, 0, {"loss": 2})])
    sink.close(done=False)
    assert synced(server, tmp_path) == [(step, 1 if step <= 4 else 2) for step in range(1, 11)]


@pytest.mark.long
def test_steps_that_were_rolled_back_keep_their_first_points_and_move_no_later_one(server, tmp_path):
    trained(tmp_path, range(1, 9), 1, FIRST)
    assert not trained(tmp_path, range(4, 7), 2, Term("1", "2", 3, 3))
    assert not trained(tmp_path, range(6, 11), 3, Term("1", "3", 5, 5))
    assert synced(server, tmp_path) == [(step, 1 if step <= 8 else 3) for step in range(1, 11)]


def test_a_new_writer_reads_only_the_end_of_a_long_file(server, tmp_path, monkeypatch):
    trained(tmp_path, range(1, 101), 1, FIRST, text="x" * 50_000)
    (file,) = tmp_path.glob("*/wandb/offline-run-*/*.wandb")
    read, records_in = [], wandb_files._records_in
    monkeypatch.setattr(
        wandb_files, "_records_in", lambda data, start: read.append(len(data)) or records_in(data, start)
    )
    assert wandb_files.WriterFiles(tmp_path / "1/wandb", "1").continue_earlier_files() == 101
    assert sum(read) < 500_000 < file.stat().st_size / 10


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("damage", ["cut", "removed", "other format"])
def test_points_that_no_group_holds_get_a_reservation(server, tmp_path, damage):
    trained(tmp_path, range(1, 8), 1, FIRST)
    (file,) = tmp_path.glob("*/wandb/offline-run-*/*.wandb")
    if damage == "cut":
        cut_within(file, 4)
    elif damage == "removed":
        file.unlink()
    else:
        file.write_bytes(b":W&B\xe1\xbe\x01")
    (loss,) = trained(tmp_path, range(6, 11), 2, replace(FIRST, from_step=8))
    expected = "lacks points after step 3 up to step 5" if damage == "cut" else "may lack points up to step 7"
    assert expected in loss and loss.endswith("[metrics_lost]")


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("mode", ["offline", "online"])
def test_after_a_total_loss_wandb_alone_has_the_stock_jobs_points(server, job, monkeypatch, mode):
    from torchtitan.observability import metrics

    def with_wandb(made):
        if hasattr(made.metrics, "loggers"):
            made.metrics.loggers = [metrics.WandBLogger.Config()]
        else:
            made.metrics.enable_wandb = True

    def write_until_killed(sink, rows):
        write(sink, [row for row in rows if row.step <= 2])

    monkeypatch.setenv("WANDB_MODE", mode)
    stock, write = job.train(14, STOCK), WandbSink.write
    with monkeypatch.context() as patch:
        patch.setattr(WandbSink, "write", write_until_killed)
        job.train(13, CONSTANT, saving(12), change=with_wandb)
    shutil.rmtree("dump/checkpoint/step-13")
    resumed = job.train(14, CONSTANT, saving(12), change=with_wandb)
    points = synced(server, Path("dump/tb"), LOSS) if mode == "offline" else server.points(LOSS)
    assert points == [(step, pytest.approx(loss)) for step, loss in enumerate(stock.curve("loss"), 1)]
    assert server.points("n_tokens_seen") == list(enumerate(stock.curve("n_tokens_seen"), 1))
    assert not resumed.reservations()
