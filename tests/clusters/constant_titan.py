"""Two groups that train ``unchanged_recipe.py`` with a constant batch, and their comparison with the stock job."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from cluster_run import ROOT, ClusterRun
from support import forks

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
        '[fault_tolerance]\nenable = true\nbatch = "constant"\nprocess_group = "gloo"\n'
        "balance = false\n"  # On a busy machine it could leave a group without a shard.
        f'[launch]\nreplicas = 2\nfolder = "run"\n{keys}\n'
    )


def hurry(run: ClusterRun) -> None:
    (run.directory / "slow").unlink()


def check_against_stock(run: ClusterRun) -> dict[str, Any]:
    """The run must have finished with the stock job's weights. Return its summary."""
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    def last_checkpoint(name: str) -> dict[str, Any]:
        file = run.directory / f"{name}.pt"
        dcp_to_torch_save(run.directory / name / f"checkpoints/step-{STEPS}", file)
        return torch.load(file)

    summary = json.loads((run.folder / "summary.json").read_text())
    assert (summary["exit_code"], summary["steps"], summary["lost_steps"]) == (0, STEPS, []), summary
    forks.run(
        ["python", forks.TORCHRUN, "--standalone", "--nproc-per-node=2", str(_RECIPE)],
        preload=(*forks.TORCH, "clusters.unchanged_recipe"),
        cwd=run.directory,
        env=run.environment,
        check=True,
        timeout=600,
    )
    stock = last_checkpoint("stock")
    assert any(name.endswith(".weight") for name in stock)
    torch.testing.assert_close(last_checkpoint("ours"), stock, rtol=0, atol=1e-5)
    return summary
