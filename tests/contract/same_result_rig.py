"""Runs a job twice: as the stock script under torchrun, and as its port under the launcher."""

import functools
import itertools
import json
import os
import subprocess
from pathlib import Path

import pytest
import torch
from contract_rig import preload_for, without_noise
from event_logs import events_in
from forks import LAUNCHER, TORCHRUN, Forked
from ports import free_port
from summaries import codes_of

HERE = Path(__file__).parent
TWO_KILLS = [("kill", 0, 4, 2), ("kill", 2, 20, 1)]
"""First the group that starts with virtual rank 0."""


def run_python(arguments, folder, deadline_s=300):
    """Run ``python ARGUMENT...`` to its end, and return its status."""
    paths = os.pathsep.join(
        filter(None, [os.environ.get("PYTHONPATH"), str(HERE), str(HERE.parents[1]), str(HERE.parent)])
    )
    variables = {"PYTHONPATH": paths, "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    process = Forked(list(map(str, arguments)), os.environ | variables, folder / "console.txt", preload_for())
    try:
        return process.wait(deadline_s + 100)
    except subprocess.TimeoutExpired:
        output = without_noise(folder / "console.txt")[-1500:]
        pytest.fail(f"the job did not end. It wrote {sorted(os.listdir(folder))}, and printed:\n{output}")
    finally:
        process.kill()
        process.wait()


def run_torchrun(script, world_size, options, folder, deadline_s=300):
    """Run ``script`` under torchrun. If it fails, show the end of its output, which names the exception."""
    torchrun = [TORCHRUN, f"--nproc-per-node={world_size}"]
    torchrun += ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    arguments = [*torchrun, HERE / script, json.dumps(options | {"folder": str(folder)})]
    if status := run_python(arguments, folder, deadline_s):
        lines = [line.strip() for line in without_noise(folder / "console.txt").splitlines()]
        end = "\n".join(line for line in lines if line.strip("^=-"))[-1500:]
        pytest.fail(f"the stock job in {folder} exited with {status}:\n{end}", pytrace=False)


def run_stock(script, world_size, options, folder, deadline_s=300):
    """Run ``script`` under torchrun, and return its result."""
    run_torchrun(script, world_size, options, folder, deadline_s)
    return torch.load(folder / "result.pt")


def stock_results(shared, script, takes):
    """Return a function ``(world_size, options) -> result`` that runs each stock job once. ``takes`` selects its options."""

    def result(world_size, options):
        job = (script, world_size, {name: options[name] for name in sorted(filter(takes, options))})
        return shared(job, functools.partial(run_stock, *job))

    return result


class Run:
    """A launch of the ported script that has ended."""

    def __init__(
        self, folder, groups=3, ranks=1, keys="", script="same_result_port.py", deadline_s=300, **options
    ):
        folder.mkdir(exist_ok=True)
        self.folder, self.options, self.world_size = folder, options, groups * ranks
        command = [
            "python",
            str(HERE / script),
            json.dumps(options | {"folder": str(folder), "groups": groups}),
        ]
        (folder / "run.toml").write_text(
            f"{keys}\nlaunch.replicas = {groups}\nlaunch.ranks_per_replica = {ranks}\nlaunch.deadline_s = {deadline_s}\n"
            f'launch.command = {json.dumps(command)}\nlaunch.folder = "{folder}/run"\n'
        )
        self.status = run_python([LAUNCHER, "run", folder / "run.toml"], folder, deadline_s)
        self.console = without_noise(folder / "console.txt")
        self.logs = "\n".join(map(without_noise, sorted(folder.glob("run/logs/replica_*.log"))))
        self.steps = read_lines(folder / "steps.jsonl")
        self.results = [torch.load(file) for file in folder.glob("result-*.pt")]

    def __repr__(self):
        return f"status {self.status} in {self.folder}\n{self.console[-2000:]}\n{self.logs[-3000:]}"

    @property
    def codes(self):
        """The codes of the verdict's reservations."""
        return codes_of(json.loads((self.folder / "run/summary.json").read_text()))

    def events(self, kind):
        rows = (row for file in self.folder.glob("run/events/*.jsonl") for row in events_in(file))
        return [row for row in rows if row["kind"] == kind]

    def difference(self, expected):
        """Return the largest difference between any group's result and ``expected``."""
        assert self.status == 0 and self.results, self
        assert len(list(self.folder.glob("fault-*"))) == len(self.options.get("faults", [])), self
        assert all(own.keys() == expected.keys() for own in self.results)
        gaps = [
            (own[name] - one).abs().max().double() for own in self.results for name, one in expected.items()
        ]
        return float(torch.stack(gaps).max())

    def assert_equals(self, stock, world_size=None):
        expected = stock(world_size or self.world_size, self.options)
        assert self.difference(expected["state"]) < (1e-12 if self.options.get("float64") else 1e-5), self
        if not self.options.get("flat") and not self.options.get("tokens"):
            logged = [row["loss"] for row in self.steps]
            assert logged == pytest.approx(
                [expected["losses"][row["step"] - 1] for row in self.steps], abs=1e-4
            )

    def assert_recovered(self, top_up=True):
        """Check that the failures were real: batches were computed in a top-up, and restarted groups computed again."""
        killed = [group for action, group, *_ in self.options["faults"] if action == "kill"]
        for group in set(killed):
            processes = {row["process"] for row in self.steps if row["group"] == group and row["contributed"]}
            assert len(processes) == 1 + killed.count(group), self
        assert bool(self.events("top_up")) == top_up, self

    def assert_workers_ended(self, is_dealt=False):
        """Check that group 0 had a second worker only while it stood in for group 1, and that none outlived training.

        One worker reads a dealt stream for all virtual ranks, so there is never a second.
        """
        counts = [row["workers"] for row in self.steps if row["group"] == 0]
        expected = [1] if is_dealt else [1, 2, 1]
        assert [count for count, _ in itertools.groupby(counts)] == expected, counts
        assert [row["workers"] for row in self.steps if row["group"] == 1][-1] == 1, self
        assert [file.read_text() for file in self.folder.glob("workers-*")] == ["0", "0"], self


def read_lines(file):
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
