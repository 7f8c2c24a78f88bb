"""Two groups that train ``unchanged_recipe.py`` with a constant batch, and their comparison with the stock job."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from cluster_run import ROOT, ClusterRun
from support import forks
from support.shared_runs import SharedRuns

from torchft_plus.titan import assets

STEPS = 50
_RECIPE = Path(__file__).with_name("unchanged_recipe.py")


def prepare(run: ClusterRun, keys: str = "") -> None:
    """Replace the run file. ``keys`` are further lines of [launch]. The run is slow until ``hurry``."""
    run.environment["PYTHONPATH"] = os.pathsep.join(map(str, (ROOT, ROOT / "tests", _RECIPE.parent)))
    assets.make(run.directory / "assets", count=200)
    (run.directory / "slow").touch()
    (run.directory / "run.toml").write_text(
        'run = "unchanged_recipe:small_llama"\n'
        '[fault_tolerance]\nenable = true\nprocess_group = "gloo"\n'
        "balance = false\n"  # On a busy machine it could leave a group without a shard.
        f'[launch]\nreplicas = 2\nfolder = "run"\n{keys}\n'
    )


def hurry(run: ClusterRun) -> None:
    (run.directory / "slow").unlink()


def check_against_stock(run: ClusterRun, shared: SharedRuns) -> dict[str, Any]:
    """The run must have finished with the stock job's weights. Return its summary."""
    import torch

    def train_stock(folder: Path) -> Path:
        (folder / "assets").symlink_to(run.directory / "assets")
        forks.run(
            ["python", forks.TORCHRUN, "--standalone", "--nproc-per-node=2", str(_RECIPE)],
            preload=(*forks.TORCH, "clusters.unchanged_recipe"),
            cwd=folder,
            env=run.environment,
            check=True,
            timeout=600,
        )
        return _export_last_checkpoint(folder / "stock")

    summary = json.loads((run.folder / "summary.json").read_text())
    assert (summary["exit_code"], summary["steps"], summary["lost_steps"]) == (0, STEPS, []), summary
    inputs = [file.read_bytes() for file in sorted(run.directory.glob("assets/*/*.json"))]
    stock = torch.load(shared((_RECIPE, inputs), train_stock))
    assert any(name.endswith(".weight") for name in stock)
    ours = torch.load(_export_last_checkpoint(run.directory / "ours"))
    torch.testing.assert_close(ours, stock, rtol=0, atol=1e-5)
    return summary


def _export_last_checkpoint(dump_folder: Path) -> Path:
    """Return a file for ``torch.load``."""
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    file = dump_folder.with_suffix(".pt")
    dcp_to_torch_save(dump_folder / f"checkpoints/step-{STEPS}", file)
    return file
