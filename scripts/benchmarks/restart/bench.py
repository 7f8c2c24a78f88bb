"""``bench restart``: a killed group's downtime and the memory used, with a cold start, a zygote and a standby."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from argparse import ArgumentParser, Namespace
from contextlib import closing
from pathlib import Path
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, Child, commits, environment, wait_until
from benchmarks.harness.report import counted, progress

GROUPS, CALM_STEPS, FOR_EVER = 3, 6, 10_000_000
STARTS = {
    "cold": ["--launch.zygote", "false"],
    "zygote": [],
    "standby": ["--launch.standbys", "1"],
    "rank": ["--launch.restart", "rank"],
}
SHARDED = {
    "fsdp": [],
    "fsdp-waiting": ["--fault_tolerance.min_replica_size=2", "--lighthouse.min_replicas=2"],
}
"""Two groups of two FSDP ranks, of which one rank is killed. The other group trains on, or waits."""
MOMENTS = ("program up", "in a quorum", "state fetched", "joiner's first commit")


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--kills", 10, "kills per row")
    parser.add_argument(
        "--programs",
        nargs="+",
        choices=["demo", "plain", *SHARDED, "patched"],
        default=["demo", "plain", *SHARDED],
        help="TorchTitan's demo, the README's script, two FSDP groups, or an unchanged script with Hugging Face's Trainer, "
        "which needs TORCHFT_PLUS_PYTHON to name a Python with transformers (default: %(default)s)",
    )
    option(parser, "--starts", list(STARTS), "ways to restart a group")
    parser.add_argument("--before", metavar="COMMIT", help="measure this commit too, with its defaults")


def measure(options: Namespace) -> Result:
    scratch = Path(options.scratch)
    ways = [(name, checkout, []) for name, checkout in commits(options).items() if checkout != ROOT]
    ways += [(name, ROOT, STARTS[name]) for name in options.starts]
    rows: list[Result] = []
    programs = {name: _program(name, scratch) for name in options.programs}
    planned = [(program, *way) for program in programs for way in ways if _applies(way[0], program)]
    for program, name, checkout, more in counted(planned, "row"):
        arguments, groups = programs[program]
        shutil.rmtree(
            scratch / "dump", ignore_errors=True
        )  # The run would continue from the last row's save.
        with closing(_Run(checkout, [*arguments, *more], groups, scratch / f"{program}-{name}")) as run:
            if (program, name) == ("patched", "zygote"):
                run.await_second_zygote()
            rows.append({"program": program, "start": name, **run.measure(options.kills, name == "standby")})
        progress(*_cells(rows[-1]).values())
    return {"rows": rows}


def _applies(start: str, program: str) -> bool:
    return start in ("zygote", "rank") if program in SHARDED else start != "rank"


def _without_chaos(name: str, scratch: Path) -> str:
    (scratch / name).write_text((ROOT / "configs" / name).read_text().partition("[[chaos]]")[0])
    return str(scratch / name)


def _program(name: str, scratch: Path) -> tuple[list[str], int]:
    """Its run file with overrides, and the number of its groups."""
    if name == "patched":
        command = ["python", str(Path(__file__).with_name("trainer_script.py")), str(scratch / "output")]
        run_file = _without_chaos("plain_pytorch.toml", scratch)
        return [run_file, "--launch.patch_trainers=true", "--launch.command", json.dumps(command)], GROUPS
    if name in SHARDED:
        return [*_titan("llama3_debug_cpu_fsdp.toml", scratch), *SHARDED[name]], 2
    return _titan("llama3_debug_cpu.toml", scratch) if name == "demo" else _plain(scratch), GROUPS


def _titan(config: str, scratch: Path) -> list[str]:
    subprocess.run(
        [sys.executable, "-m", "torchft_plus.titan.assets", "--out", scratch], check=True, timeout=300
    )
    places = {"job.dump_folder": "dump", "model.hf_assets_path": "tokenizer", "training.dataset_path": "text"}
    settings = {key: scratch / name for key, name in places.items()} | {"training.steps": FOR_EVER}
    return [
        _without_chaos(config, scratch),
        "--fault_tolerance.batch=elastic",
        *(f"--{key}={value}" for key, value in settings.items()),
    ]


def _plain(scratch: Path) -> list[str]:
    script = scratch / "plain_pytorch.py"
    script.write_text(
        re.sub(r"STEPS = \d+", f"STEPS = {FOR_EVER}", (ROOT / "docs/examples" / script.name).read_text())
    )
    return [
        _without_chaos("plain_pytorch.toml", scratch),
        "--launch.command",
        json.dumps(["python", str(script)]),
    ]


class _Run:
    """A launcher whose groups are killed one after the other."""

    def __init__(self, checkout: Path, arguments: list[str], groups: int, folder: Path) -> None:
        self._folder, self._groups = folder, groups
        command = ["env", "-C", str(checkout), sys.executable, "-m", "torchft_plus", "run", *arguments]
        command += ["--launch.folder", str(folder)]
        self._launcher = Child("the launcher", command, environment([checkout]), folder.with_suffix(".log"))

    def close(self) -> None:
        self._launcher.end()

    def measure(self, kills: int, standbys: bool) -> Result:
        killed_s = [0.0]
        for number in range(kills + 1):
            self._await_calm(killed_s[-1], self._groups + number if standbys else 0)
            if number < kills:
                victim = f"replica_{number % self._groups}"
                pid = [one for one in self._events("launcher", "spawn") if one["replica_id"] == victim][-1][
                    "pids"
                ][-1]
                killed_s.append(time.time())
                os.kill(pid, signal.SIGKILL)
        memory_mb = _memory_mb(self._launcher.process.pid)
        self._launcher.process.terminate()
        self._launcher.wait_or_kill(60)
        summary = json.loads((self._folder / "summary.json").read_text())
        failures = summary["failures"]
        moments = [
            {one["name"]: failure["time"] - at_s + one["after_s"] for one in failure["moments"]}
            for failure, at_s in zip(failures, killed_s[1:], strict=False)
        ]
        return {
            "moments": {name: [one[name] for one in moments] for name in MOMENTS},
            "gaps_s": [failure["gap_s"] for failure in failures],
            "step_s": median(failure["normal_step_s"] for failure in failures),
            "fetched_mb": self._fetched_bytes(killed_s[1]) / kills / 1e6,
            "memory_mb": memory_mb,
            "wrong": summary["lost_step_count"] + summary["digests"]["unequal"] + abs(len(failures) - kills),
        }

    def await_second_zygote(self) -> None:
        """Wait for the zygote that repeats the imports of the first ranks."""

        def is_ready() -> bool:
            time.sleep(0.3)
            return sum(one["state"] == "ready" for one in self._events("launcher", "zygote")) >= 2

        wait_until(is_ready, "the second zygote", [self._launcher])

    def _await_calm(self, since_s: float, standbys: int) -> None:
        """Wait until this many standbys have been ready, and all groups have then committed a few steps together."""

        def is_calm() -> bool:
            time.sleep(0.3)  # Reading the logs takes CPU from the measured job.
            ready_s = [one["time"] for one in self._events("launcher", "standby") if one["state"] == "ready"]
            after_s = max([since_s, *ready_s])
            last = self._events("replica_0.0", "commit")[-CALM_STEPS:]
            together = [one for one in last if one["time"] > after_s and one["contributors"] == self._groups]
            return len(ready_s) >= standbys and len(together) == CALM_STEPS

        wait_until(is_calm, "all groups to train", [self._launcher])

    def _fetched_bytes(self, since_s: float) -> int:
        logs = (path.read_text() for path in self._folder.glob("events/replica_*.jsonl"))
        fetches = (
            json.loads(line) for log in logs for line in log.splitlines() if '"kind": "fetched"' in line
        )
        return sum(one["size_bytes"] for one in fetches if one["time"] > since_s)

    def _events(self, name: str, kind: str) -> list[Result]:
        """The last events of a log."""
        path = self._folder / "events" / f"{name}.jsonl"
        if not path.exists():
            return []
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - (1 << 16)))
            lines = file.read().split(b"\n")[:-1]
        return [
            json.loads(line)
            for line in lines
            if line.startswith(b'{"time') and f'"kind": "{kind}"'.encode() in line
        ]


def _memory_mb(launcher_pid: int) -> float:
    """The proportional set sizes of a launcher's children, which count each shared page once."""
    children = subprocess.run(
        ["pgrep", "-P", str(launcher_pid)], capture_output=True, text=True, check=True
    ).stdout
    texts = (Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in children.split())
    return sum(int(re.search(r"^Pss:\s+(\d+)", text, re.MULTILINE)[1]) for text in texts) / 1024


def _cells(row: Result) -> dict[str, object]:
    def spread(values: list[float]) -> str:
        return f"{median(values):.2f} ({max(values):.2f})"

    return {
        "program": row["program"],
        "start": row["start"],
        "kills": len(row["gaps_s"]),
        **{name: spread(values) for name, values in row["moments"].items()},
        "survivors' longest step": spread(row["gaps_s"]),
        "normal step": f"{row['step_s']:.3f}",
        "fetched MB": round(row["fetched_mb"]),
        "memory MB": round(row["memory_mb"]),
    }


def tables(result: Result) -> list[Table]:
    return [table_of("Seconds after SIGKILL: median (worst)", [_cells(row) for row in result["rows"]])]


def failures(result: Result) -> list[str]:
    """No step may be lost, no digest may differ, and only victims may die."""
    return [
        f"{row['program']}, {row['start']}: the run was not clean" for row in result["rows"] if row["wrong"]
    ]


NOTES = [
    f"{GROUPS} single-rank groups run under the launcher. Each is killed in turn, once all are training and their "
    "standbys are ready.",
    "fsdp: 2 groups of 2 ranks, of which the second rank is killed. With the start `rank`, the first rank keeps its "
    "process, and also its shard if the other group has waited.",
    "All processes share this machine's cores, so a restart competes with the survivors' steps.",
    "survivors' longest step: measured from the kill until the group has contributed again. The next standby is built "
    "after that.",
    "torchft and torchrun do not run these programs. `bench goodput` compares their restart times with ours on one "
    "program.",
    "memory: the total of ranks, standbys, zygote and Lighthouse, with each shared page counted once (PSS).",
]
