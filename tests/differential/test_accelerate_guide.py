"""The diff of docs/accelerate.md: through kills, the port leaves on disk what the original does."""

import os
import signal

import pytest
import safetensors.torch
import torch

from differential.play import Player, describe
from differential.scripted import count_starts, events, run_launches
from differential.traits import Case

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.xdist_group("variants")]


@pytest.fixture(scope="session")
def player(shared):
    return Player(shared)


@pytest.fixture
def original(player):
    return player._stock_of(Case(front_end="accelerate", variant="guide")).output


def run_with_kills(player, folder, steps, keys, status=0, **traits):
    """Kill group 0 and then group 1 in the second batch of a step. Each is the writer then."""

    def kill_writers(launch, case):
        for group, step in enumerate(steps):

            def is_due(one, group=group, step=step):
                return one.group == group and one.step >= step

            launch.release(launch.catch(is_due))
            os.kill(launch.catch(is_due).pid, signal.SIGKILL)

    ours = run_launches(player, Case(front_end="accelerate", **traits), folder, (keys, kill_writers))
    assert ours.launches[0].status == status and count_starts(ours) == 4, describe(folder)
    return ours


def checkpoints(folder):
    files = folder.glob("out/checkpoint-*/model.safetensors")
    return {file.parent.name: safetensors.torch.load_file(file) for file in files}


def curves(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder / "out/curves"), purge_orphaned_data=False).Reload()
    return {
        tag: sorted((one.step, one.value) for one in events.Scalars(tag)) for tag in events.Tags()["scalars"]
    }


def output(folder):
    return {
        "ema": torch.load(folder / "out/ema.pt"),
        "checkpoints": checkpoints(folder),
        "curves": curves(folder),
    }


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


def test_the_port_saves_and_logs_what_the_original_does(player, tmp_path, original):
    """An epoch has 12 steps, so the second group returns in the third epoch."""
    # No step is taken while a group is down, so the faults do not depend on timing.
    keys = {"fault_tolerance.min_replica_size": 2}
    ours = run_with_kills(player, tmp_path, (8, 28), keys, variant="guide")
    expected = output(original)
    assert len(expected["checkpoints"]) == 7 and expected["curves"].keys() == {"lr", "loss", "ema"}
    assert_close(output(ours.output), expected)
    assert not events(tmp_path, "own_counter")
    assert not [one for one in events(tmp_path, "warning") if "min_replica_size" not in one["text"]]


@pytest.mark.policy("own_counter")
@pytest.mark.feature("A script's own step counter is reported", "accelerate")
def test_with_only_the_import_no_checkpoint_is_wrong_and_the_verdict_has_a_reservation(
    player, tmp_path, original
):
    """The restarted groups begin at epoch 0 with a counter of 0, and call ``item()`` on the sum of each past epoch."""
    ours = run_with_kills(player, tmp_path, (16, 19), {}, status=9, variant="guide_import", batch="wait")
    assert_close(checkpoints(ours.output), checkpoints(original))
    assert [step for step, _ in curves(ours.output)["ema"]] == [0, 1, 2]
    assert "own_counter" in dict(ours.launches[0].reservations)
    assert any("register_for_checkpointing" in one["text"] for one in events(tmp_path, "warning"))
