"""Runs a small job in one front end through the real launcher, and reads what it has left on disk.

To add a promise, write a test that takes the fixture ``job``; ``conftest.py`` chooses its front ends, ranks and tier.
``job.launch(Fault(...), ...)`` returns a ``Run``. New kinds of faults and records go into ``contract_probe.py``.

To add a front end, list it in ``FRONT_ENDS``, and write a module ``contract_NAME.py`` with these members:

- ``train(probe)``: the script. It resumes from the newest checkpoint, or from the one of the step ``options["named"]``.
- ``checkpoints(output)``: the paths of the checkpoints, by step.
- ``final_weights(output)`` and ``expected_weights(job)``: what the run has saved, and what it should have.
- ``RUN_FILE`` (optional): further keys of the run file.
"""

from __future__ import annotations

import dataclasses
import importlib
import importlib.util
import json
import os
import re
import shutil
from pathlib import Path

import torch
from contract_probe import read_rows
from support import forks
from support.summaries import codes_of

HERE = Path(__file__).parent
FRONT_ENDS = {
    "own": ("plain", "diloco", "titan"),
    "frameworks": ("trainer", "accelerate", "lightning"),
}
"""By the environment that runs them: torchtitan and the frameworks cannot be installed together."""
ENVIRONMENT = "frameworks" if importlib.util.find_spec("lightning") else "own"
_DEADLINE_S = 200


def preload_for(front_end=None):
    if ENVIRONMENT == "frameworks":
        return forks.FRAMEWORKS
    return (*forks.TITAN, "torchtitan_recipes.tests.models.llama3") if front_end == "titan" else forks.PLAIN


def without_noise(file):
    """triton lists what it has leaked when a process exits."""
    return re.sub(r"(?ms)^nanobind: leaked.*?refleaks.html", "", file.read_text()).rstrip()


class Run:
    """A launch that has ended."""

    def __init__(self, folder, status):
        self.folder, self.status = folder, status
        self.console = without_noise(folder / "console.txt")
        summary = folder / "run/summary.json"
        self.summary = json.loads(summary.read_text()) if summary.exists() else {}
        self.codes = codes_of(self.summary) if self.summary else []
        self.verdict = " ".join(self.console.splitlines()[-2:])
        self.logs = {file.stem: without_noise(file) for file in sorted(folder.glob("run/logs/replica_*.log"))}

    def __repr__(self):
        logs = "".join(f"\n== {name}\n{text[-2000:]}" for name, text in self.logs.items())
        return f"status {self.status} in {self.folder}\n{self.console[-2500:]}{logs}"

    def rows(self, kind):
        """Return what the ranks have passed to ``Probe.note``."""
        return read_rows(self.folder, kind)

    def first_step(self):
        """Return the first step that was committed, or None."""
        return min((row["step"] for row in self.rows("step")), default=None)

    def killed_groups_returned(self):
        """Return whether each killed group has contributed to a step again, after a single restart."""
        killed = {row["group"] for row in self.rows("killed")}
        back = {row["group"] for row in self.rows("step") if row["restarted"] and row["contributed"]}
        return bool(killed) and back == killed and self.summary["failure_count"] == len(killed)


class Job:
    """A job of two groups. All its launches share one output folder. ``shared`` is the fixture of that name."""

    def __init__(self, name, ranks, folder, shared):
        self.shared = shared
        self.name, self.ranks, self.folder, self.output = name, ranks, folder, folder / "output"
        self._launches = 0

    @property
    def front_end(self):
        return importlib.import_module(f"contract_{self.name}")

    @property
    def has_constant_batch(self):
        """The other scripts have flat loops, which cannot compute another group's batch, and refuse ``balance``."""
        return self.name in ("plain", "titan", "trainer", "lightning")

    def launch(self, *faults, keys="", **options):
        """Run the job to its end, and check that each of ``faults`` has happened.

        Args:
            faults: see ``Fault``.
            keys: lines for the top level of the run file, such as ``launch.stop_grace_s = 2``.
            options: passed to the script as ``probe.options``.
        """
        folder, command = self.prepare(faults, options)
        command = json.dumps(["python", *command])
        (folder / "run.toml").write_text(
            f"{getattr(self.front_end, 'RUN_FILE', '')}\n{keys}\nfault_tolerance.enable = true\nlaunch.replicas = 2\n"
            f"launch.ranks_per_replica = {self.ranks}\nlaunch.command = {command}\nlaunch.max_restarts = 1\n"
            f'launch.folder = "{folder}/run"\nlaunch.deadline_s = {_DEADLINE_S}\n'
        )
        launcher = self.start([forks.LAUNCHER, "run", str(folder / "run.toml")], folder)
        try:
            run = Run(folder, launcher.wait(_DEADLINE_S + 60))
        finally:
            launcher.kill()
            launcher.wait()
        missed = [one for number, one in enumerate(faults) if not (folder / f"fault-{number}").exists()]
        assert not missed, (missed, run)
        return run

    def prepare(self, faults, options):
        """Create the folder of a launch. Return it, and the arguments of ``python`` for a rank."""
        self._launches += 1
        folder = self.folder / f"launch-{self._launches}"
        folder.mkdir(parents=True)
        plan = {"front_end": self.name, "folder": str(folder), "output": str(self.output), "options": options}
        plan["faults"] = [dataclasses.asdict(one) for one in faults]
        (folder / "plan.json").write_text(json.dumps(plan))
        return folder, [str(HERE / "contract_probe.py"), str(folder / "plan.json")]

    def start(self, arguments, folder, **variables):
        """Start ``python ARGUMENT...`` in ``folder``, so that relative paths end up there."""
        paths = os.pathsep.join(
            filter(None, [os.environ.get("PYTHONPATH"), str(HERE.parents[1]), str(HERE.parent)])
        )
        variables |= {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
        console = folder / "console.txt"
        return forks.Forked(arguments, os.environ | variables, console, preload_for(self.name), cwd=folder)

    def start_from(self, other):
        """Copy the output of another job."""
        shutil.copytree(other.output, self.output, symlinks=True)

    def checkpoints(self):
        return self.front_end.checkpoints(self.output)

    def assert_right_output(self):
        """Check that the final output loads, and holds the weights of an undisturbed run without torchft_plus."""
        saved, expected = self.front_end.final_weights(self.output), self.front_end.expected_weights(self)
        torch.testing.assert_close(saved, dict(expected), rtol=0, atol=1e-5)
