"""Writes what a release keeps in a checkpoint folder beside the checkpoints, and what it converts for another layout.

    PYTHONPATH=CHECKOUT python tests/compat/stored_folders.py tests/compat/fixtures/RELEASE

That is the record of discarded checkpoints, a second save of a step that was interrupted, and the claims of live groups.
"""

import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import torch
import torch.distributed.checkpoint as dcp
from stored_jobs import loss_of, make_model, weights_of
from stored_state import lone_manager, pack

from torchft_plus import prepare
from torchft_plus.core.data.streams.reader_state import to_stored
from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles
from torchft_plus.core.manager.job.folders.claims import ClaimHolder
from torchft_plus.core.manager.job.folders.history_file import write_history
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.scripting.checkpoints.folder import RankFolder
from torchft_plus.titan.metrics.handover import Row
from torchft_plus.titan.training.checkpoint import KEY, READERS, SavedHead
from torchft_plus.titan.training.other_layout import DataLayout, RankEntry, SavedRanks
from torchft_plus.titan.training.step_folder import StepFolder
from torchft_plus.titan.training.step_keeper import StepKeeper

# --- a script's folder -------------------------------------------------------------------------------------------------


def train(folder, start, saves, keep=None):
    """Load ``start``, and train to the last of the steps ``saves``. Return what can be observed."""
    with lone_manager() as manager:
        net = make_model()
        model, optimizer = prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
        manager.load_checkpoint(start)
        first_step = manager.current_step()
        while (step := manager.current_step()) < max(saves):
            optimizer.zero_grad()
            loss_of(model, torch.arange(2) + step).backward()
            optimizer.step()
            if manager.current_step() in saves:
                manager.save_checkpoint(folder, keep=keep)
    steps = sorted(int(path.name.split("-")[1]) for path in Path(folder).glob("step-*"))
    return {"first_step": first_step, "weights": weights_of(net), "steps": steps}


def continue_script(folder):
    return train(folder, folder, saves=[5], keep=1)


def write_script_folder():
    """The script has saved steps 2 and 4, has gone back to 2, and has died in its second save of step 3."""
    train("script", "script", saves=[2, 4])
    train("script", next(Path("script").glob("step-2-*")), saves=[3])
    folder = RankFolder("script", 0)
    (head,) = (head for head in folder.listing() if head.step == 3)
    folder.places(head).set_aside(lambda action: [action()] * 2)  # As one of several ranks.
    expected = continue_script(shutil.copytree("script", "continued"))
    shutil.rmtree("continued")
    return expected


# --- TorchTitan's folder -----------------------------------------------------------------------------------------------


def port_of(folder):
    """Return a stand-in for torchtitan's checkpoint manager."""

    def complete_steps(known):
        return [int(path.parent.name.removeprefix("step-")) for path in Path(folder).glob("step-*/.metadata")]

    return mock.Mock(folder=folder, complete_steps=complete_steps)


def write_titan_folder():
    """The run has saved steps 2, 4 and 6, has gone back to 4, and has died in its second save of step 5."""

    def save(step):
        dcp.save({"step": step}, checkpoint_id=f"titan/step-{step}", no_dist=True)

    folder = StepFolder(port_of("titan"))
    for step in (2, 4, 6):
        save(step)
    write_history(folder.storage, folder.root, folder.history_after(4, folder.steps()))
    save(5)
    folder.places(5).set_aside()


# --- claims ------------------------------------------------------------------------------------------------------------

HOLDER = ClaimHolder(
    group="replica_0",
    token="0123456789ab",
    job_id="first",
    lighthouse="localhost:29510",
    is_loopback=True,
    instance="its Lighthouse",
    chain="7",
    succession=(8, 1),
    host="node1",
    machine="another machine",
    pid=4242,
    started="100",
)
LEAVING_AT = {"name": "8-3", "is_saved": lambda: False}


def keeper_of(folder):
    return StepKeeper(port_of(folder), mock.Mock(), print)


def write_claims():
    """A launch has taken the folder from a silent one. One of its groups has the turn to save on leaving."""
    ClaimFiles(LocalStorage(), str(Path("live").resolve()), "owner").begin_generation(2, 1)
    with mock.patch.multiple(
        holders, holder_of=lambda _: HOLDER, lighthouse_instance=lambda _: HOLDER.instance
    ):
        keeper = keeper_of("live")
        keeper.owner.acquire()
        assert keeper.await_turn(**LEAVING_AT, timeout_s=60)
        shutil.copytree("live", "claimed")
        keeper.end_turn()
        keeper.owner.release()
    shutil.rmtree("live")


# --- another layout ----------------------------------------------------------------------------------------------------

TWO_GROUPS = DataLayout(2, 1, 1, 1, 1, 1, "grain")
ONE_GROUP = DataLayout(1, 1, 2, 1, 1, 1, "grain")
POSITIONS = {"0": 7, "1": 5}
READER_STATES = {"0": [7, "first"], "1": [5, "second"]}
METRIC_ROW = Row(7, 1.0, {"loss": 2.0})


def write_other_layout():
    """Two groups of one rank had read unequal amounts. The run has continued as one group of two, and has saved again."""
    head = SavedHead(7, 1, virtual_ranks=2, positions=POSITIONS, virtual_groups=2)
    before = {f"{READERS}0": to_stored(list(TWO_GROUPS), READER_STATES, metric_rows=[METRIC_ROW])}
    dcp.save({"train_state": before}, checkpoint_id="before", no_dist=True)
    state = {}
    for rank in range(2):
        new_head, entry = SavedRanks("before", head, rank, RankEntry()).converted(head, ONE_GROUP)
        state[KEY] = new_head.to_text()
        state[f"{READERS}{rank}"] = to_stored(list(ONE_GROUP), entry.readers, metric_rows=entry.metric_rows)
    dcp.save({"train_state": state}, checkpoint_id="regrouped", no_dist=True)
    shutil.rmtree("before")


def write_folders():
    Path("expected.json").write_text(json.dumps(write_script_folder()))
    write_titan_folder()
    write_claims()
    write_other_layout()


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "folders.tar.xz", write_folders)
