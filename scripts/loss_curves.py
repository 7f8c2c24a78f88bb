"""Plot the loss of a stock TorchTitan job, and of the same job with a constant batch while its groups are killed.

    .venv/bin/python scripts/loss_curves.py FOLDER

Both jobs train a small Llama on Python's documentation, on the CPU. The stock job is TorchTitan's own trainer under
torchrun. It starts through ``-m torchft_plus.titan`` without fault tolerance, because TorchTitan alone needs a GPU.

FOLDER must be new or empty. It gets both jobs' files, ``same-result.png`` (the README's plot) and ``same-result.json``.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torchtitan.config.parallelism import ParallelismConfig
    from torchtitan.trainer import Trainer

SCRIPTS = Path(__file__).resolve().parent
GROUPS = 3
STEPS = 150
SEQ_LEN = 128
KILLS = {20: "replica_0", 55: "replica_2", 90: "replica_1"}
"""The step at which each group is killed."""
TOLERANCE = 1e-4
"""For losses and weights. They differ by about 1e-6, because the jobs add the gradients in a different order."""
LOSS = "loss_metrics/global_avg_loss"
CONTRIBUTORS = "ft/contributors"

EVERY_JOB = f"""
run = "loss_curves:two_layers"
training.steps = {STEPS}
training.num_tokens_per_train_step = {GROUPS * SEQ_LEN}
metrics.enable_tensorboard = true
checkpointer.interval = {STEPS}
"""
STOCK_JOB = f"""
dump_folder = "stock"
parallelism.data_parallel_replicate_degree = {GROUPS}
parallelism.data_parallel_shard_degree = 1
"""
OUR_JOB = f"""
dump_folder = "ours"
fault_tolerance = {{ enable = true }}
launch = {{ replicas = {GROUPS}, folder = "run" }}
""" + "".join(f'\n[[chaos]]\nat_step = {step}\nkill = "{group}"\n' for step, group in KILLS.items())

Curve = dict[int, float]


@dataclass(frozen=True, slots=True)
class Curves:
    """What TensorBoard shows for each step."""

    stock: Curve
    ours: Curve
    groups: Curve

    @property
    def loss_difference(self) -> float:
        """The largest difference between the two losses of a step."""
        return max(abs(self.ours[step] - loss) for step, loss in self.stock.items())


def two_layers(seq_len: int = SEQ_LEN, parallelism: ParallelismConfig | None = None) -> Trainer.Config:
    """The recipe of both jobs: the debug model's first two layers, so that two cores are enough."""
    from benchmarks.titan.recipe import small_llama

    config = small_llama(seq_len, parallelism)
    config.model.layers = config.model.layers[:2]
    config.optim.lr_scheduler.warmup_steps = 10
    return config


def train(folder: Path) -> None:
    """Run the stock job, and then ours."""
    from torchft_plus.titan import assets

    assets.make(folder / "assets", vocabulary=2048, text="python")
    (folder / "stock.toml").write_text(EVERY_JOB + STOCK_JOB)
    (folder / "ours.toml").write_text(EVERY_JOB + OUR_JOB)
    variables = {"ASSETS": str(folder / "assets"), "PYTHONPATH": f"{SCRIPTS.parent}{os.pathsep}{SCRIPTS}"}
    torchrun = ["torch.distributed.run", "--master-addr=127.0.0.1", f"--nproc-per-node={GROUPS}"]
    commands = {
        "stock": [*torchrun, "-m", "torchft_plus.titan", "--job.config_file=stock.toml"],
        "ours": ["torchft_plus", "run", "ours.toml"],
    }
    for name, command in commands.items():
        log = folder / f"{name}.log"
        print(f"Training, with the output in {log}", flush=True)
        with log.open("w") as output:
            status = subprocess.call(
                [sys.executable, "-m", *command],
                cwd=folder,
                env=os.environ | variables,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        if status != 0:
            sys.exit(f"The job ended with status {status}: see {log}")


def read_curve(dump: Path, tag: str) -> Curve:
    """Read one curve from a job's TensorBoard files. Exits unless it has every step."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (run,) = dump.glob("tb/*")
    curve = {point.step: point.value for point in EventAccumulator(str(run)).Reload().Scalars(tag)}
    if missing := [step for step in range(1, STEPS + 1) if step not in curve]:
        sys.exit(f"{tag} in {run} lacks the steps {missing}")
    return curve


def weight_difference(folder: Path) -> float:
    """Return the largest difference between the weights in the two final checkpoints."""
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    def load(job: str) -> dict[str, Any]:
        whole = folder / job / "final.pt"
        dcp_to_torch_save(folder / job / "checkpoint" / f"step-{STEPS}", whole)
        return torch.load(whole)

    stock, ours = load("stock"), load("ours")
    if stock.keys() != ours.keys():
        sys.exit(f"Only one of the checkpoints has {sorted(stock.keys() ^ ours.keys())}")
    return float(torch.cat([(ours[name] - stock[name]).flatten() for name in stock]).abs().max())


def problems(failures: Sequence[dict[str, Any]], groups: Curve) -> list[str]:
    """Check the run's failures against ``KILLS``, and that all groups trained before each kill and at the end."""
    found = []
    failed = [failure["replica_id"] for failure in failures]
    if failed != list(KILLS.values()):
        found.append(f"{list(KILLS.values())} were to be killed, but {failed} failed")
    found += [f"{failure['replica_id']} did not return" for failure in failures if not failure["healed"]]
    for step in [*(kill - 1 for kill in KILLS), STEPS]:
        if groups[step] != GROUPS:
            found.append(f"only {groups[step]:.0f} of {GROUPS} groups trained in step {step}")
    if len(departures(groups)) != len(KILLS):
        found.append(f"groups went missing in the steps {departures(groups)}, but {len(KILLS)} were killed")
    return found


def departures(groups: Curve) -> list[int]:
    """Return the steps that had fewer groups than the step before."""
    return [step for step, count in groups.items() if count < groups.get(step - 1, count)]


def draw(curves: Curves, file: Path) -> None:
    """Draw both losses, and the number of groups below them."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4), dpi=110, layout="constrained")
    above, below = figure.subplots(2, 1, sharex=True, height_ratios=[4, 1])
    steps = range(1, STEPS + 1)
    stock, ours, groups = (
        [one[step] for step in steps] for one in (curves.stock, curves.ours, curves.groups)
    )
    above.plot(steps, stock, color="0.78", linewidth=5, label="stock TorchTitan, no failures")
    above.plot(steps, ours, linewidth=1.1, label="torchft_plus, with failures")
    below.step(steps, groups, where="mid")
    for step in departures(curves.groups):
        for axes in (above, below):
            axes.axvline(step - 0.5, color="C3", linestyle=":", linewidth=1.2)
        above.text(
            step + 1, 0.97, "group killed", color="C3", va="top", transform=above.get_xaxis_transform()
        )
    above.set_title(f"The same loss at every step: the largest difference is {curves.loss_difference:.0e}")
    above.set_ylabel("training loss")
    above.legend(loc="upper right", bbox_to_anchor=(1, 0.88), framealpha=1)
    below.set(xlabel="step", ylabel="groups", ylim=(0.5, GROUPS + 0.5), yticks=range(1, GROUPS + 1))
    for axes in (above, below):
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(file, metadata={"Software": None})


def report(folder: Path) -> None:
    """Check the finished jobs, and write the plot and the figures."""
    import torchft_plus

    curves = Curves(
        stock=read_curve(folder / "stock", LOSS),
        ours=read_curve(folder / "ours", LOSS),
        groups=read_curve(folder / "ours", CONTRIBUTORS),
    )
    failures = json.loads((folder / "run" / "summary.json").read_text())["failures"]
    if found := problems(failures, curves.groups):
        sys.exit("\n".join(found))
    differences = {"loss_difference": curves.loss_difference, "weight_difference": weight_difference(folder)}
    if not all(difference <= TOLERANCE for difference in differences.values()):
        sys.exit(f"The jobs differ by more than {TOLERANCE}: {differences}")
    figures = {
        **differences,
        "kills": len(failures),
        "groups": GROUPS,
        "steps": STEPS,
        "version": torchft_plus.__version__,
        "torchtitan": version("torchtitan"),
    }
    draw(curves, folder / "same-result.png")
    text = json.dumps(figures, indent=1)
    (folder / "same-result.json").write_text(text + "\n")
    print(text)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    folder = parser.parse_args().folder.resolve()
    if folder.is_file() or any(folder.glob("*")):
        parser.error(f"{folder} is not an empty folder, and the jobs must not resume from earlier ones")
    sys.path.insert(0, str(SCRIPTS.parent))  # Like the jobs, use this checkout, whichever is installed.
    train(folder)
    report(folder)


if __name__ == "__main__":
    main()
