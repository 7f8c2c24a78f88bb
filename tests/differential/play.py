"""Runs a case under stock torchrun and under the launcher, in the environment that its front end and device need."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import subprocess
import sys
from pathlib import Path

from fake_cuda import build
from fake_cuda.control import PRIMUS
from support import forks
from support.ports import free_port

from differential import disturbances, moving, other_runs, spellings
from differential.jobs import SAVE_EVERY, WINDOW, outer_loop
from differential.jobs.data import count_samples
from differential.judge import Record, Result, judge
from differential.launch import Ended, Launch
from differential.traits import LEAVES, READS_FILES

HERE = Path(__file__).parent
_FRAMEWORKS_ON = {"cpu": ".venv-frameworks", "cuda": ".venv-frameworks-cuda"}


class Player:
    """``shared`` is a ``SharedRuns``. With ``counts_work``, see ``jobs/work.py``."""

    def __init__(self, shared, counts_work=False):
        self._counts_work = counts_work
        self._shared = shared
        self._tools = shared("tools of the differential test", _make_tools)
        self._interpreter = functools.cache(self._make_interpreter)

    def compare(self, case, folder):
        """Return how our run differs from the stock job: see ``judge``."""
        if case.from_stock_checkpoint:
            return moving.compare_resumed(self, case, folder)
        if case.other_job == "beside":
            return self._compare_both(case, folder)
        return judge(case, self._stock_of(case), self._ours(case, folder))

    def _compare_both(self, case, folder):
        """The other job stands between two checkpoints for as long as the case runs."""
        other, home = case.neighbour(), folder / "beside"
        stock, stock_of_other = self._stock_of(case), self._stock_of(other)
        with self._launch(other, home / "first", _launcher, _our_imports(other), cwd=folder) as launch:
            launch.until(lambda: launch.step == SAVE_EVERY + 2)
            failed = judge(case, stock, self._ours(case, folder))
            launch.finish()
        of_other = judge(other, stock_of_other, Result(home / "output", [_record(launch)]))
        return failed | {f"{name} of the other job": text for name, text in of_other.items()}

    def _stock_of(self, case):
        job = case.stock_job()
        return self._shared(job, functools.partial(self._stock, job))

    def _prepare(self, case, folder, make_command, preload):
        if case.other_files:
            other_runs.plant(case, folder)
        if case.other_job == "before":
            with self._launch(case.neighbour(), folder / "before", make_command, preload) as launch:
                launch.finish()
            assert launch.process.returncode == 0, describe(folder)

    def play_both(self, case, folder):
        """Return the results of the stock job and of our run."""
        return self._stock(case.stock_job(), folder / "stock"), self._ours(case, folder / "ours")

    def _stock(self, case, folder):
        self._prepare(case, folder, _torchrun, _stock_imports(case))
        with self._launch(case, folder / "stock", _torchrun, _stock_imports(case)) as launch:
            launch.finish()
        assert launch.process.returncode == 0, f"the stock job has failed:\n{describe(folder)}"
        return Result(folder / "output", [_record(launch)])

    def _interrupted_three_times(self, case, folder):
        """Only the ranks get the grace time. The launcher would enforce it."""
        records = []
        for disturb, grace_ms in (
            (disturbances.stop_in_time, 600_000),
            (disturbances.stop_without_time, 1),
            (disturbances.loss_after_a_sync, 1),
        ):
            variables = {"TORCHFT_PLUS_STOP_GRACE_MS": str(grace_ms)}
            home = folder / disturb.__name__
            with self._launch(case, home, _launcher, _our_imports(case), variables=variables) as launch:
                with contextlib.suppress(Ended):  # The status shows it.
                    disturb(launch, case)
                launch.finish()
            records.append(_record(launch))
        return records

    def _ours(self, case, folder):
        if case.windows != "none":
            return self._result(case, folder, self._interrupted_three_times(case, folder))
        self._prepare(case, folder, _launcher, _our_imports(case))
        unfinished = None
        with self._launch(case, folder / "first", _launcher, _our_imports(case)) as launch:
            for name in (case.condition, case.fault):
                try:
                    getattr(disturbances, name)(launch, case)
                except Ended:
                    unfinished = name
                    break
            launch.finish()
        records = [_record(launch)]
        if case.has(fault=LEAVES) and not unfinished:
            with self._launch(case, folder / "second", _launcher, _our_imports(case)) as launch:
                launch.finish()
            records.append(_record(launch))
        return self._result(case, folder, records, unfinished)

    def _result(self, case, folder, records, unfinished=None):
        misordered = self._tools / "misordered"  # The fake CUDA writes it.
        assert case.device != "cuda" or not misordered.exists(), misordered.read_text()
        return Result(folder / "output", records, unfinished)

    def _launch(self, case, folder, make_command, preload, cwd=None, variables=None):
        """All launches of a job have their folders beside its output."""
        home = folder.parent
        (home / "output").mkdir(parents=True, exist_ok=True)
        folder.mkdir()
        if case.rocm:
            preload = ("differential.jobs.amdsmi", *preload)
        interpreter = self._interpreter(case.needs_frameworks(), case.device, case.rocm)
        environment = os.environ | dict(interpreter.variables) | {"SLOW_FOLDER": str(home)}
        environment["PLAN"] = str(folder / "plan.json")  # The command is the same in every launch.

        def start(address):
            plan = {"case": vars(case), "address": address, "folder": home, "assets": self._tools}
            plan["counts_work"] = self._counts_work
            plan["variables"] = variables or {}
            plan["shards"] = self._shards(case) if case.reader in READS_FILES else None
            (folder / "plan.json").write_text(
                json.dumps(plan | {"run_file": folder / "run.toml"}, default=str)
            )
            command = make_command(case, folder, [str(HERE / "jobs/rank.py")])
            console = folder / "console.txt"
            return forks.Forked(
                command, environment, console, preload, interpreter=interpreter, cwd=cwd or home
            )

        return contextlib.closing(Launch(folder, start, nccl_folder=self._tools))

    def _shards(self, case):
        """Return a folder with two files of samples for each rank."""
        arguments = (case.reader, str(count_samples(case)), str(2 * case.world_size))
        interpreter = self._interpreter(True, case.device, case.rocm)

        def write(folder):
            command = [interpreter.python, str(HERE / "jobs/write_shards.py"), *arguments, str(folder)]
            environment = os.environ | dict(interpreter.variables)
            forks.run(
                command,
                env=environment,
                check=True,
                timeout=300,
                preload=forks.TORCH,
                interpreter=interpreter,
            )
            return folder

        return self._shared(arguments, write)

    def _make_interpreter(self, has_frameworks, device, is_rocm):
        python = (
            forks.ROOT / _FRAMEWORKS_ON[device] / "bin/python" if has_frameworks else Path(sys.executable)
        )
        assert python.exists(), f"{python} is missing: scripts/differential creates it"
        variables = {"PYTHONPATH": f"{forks.ROOT}:{HERE.parent}"}
        if device == "cuda":
            variables = build.environment(self._tools, is_rocm) | {"CUDA_VISIBLE_DEVICES": "0,1,2,3,4,5"}
        if is_rocm:
            variables |= PRIMUS
        variables |= {
            "LD_PRELOAD": str(self._tools / "slow_storage.so"),
            "DS_ACCELERATOR": device,
            "PYTORCH_NVML_BASED_CUDA_CHECK": "1",  # Otherwise torchrun initialises the driver before it forks.
            "GLOO_SOCKET_IFNAME": "lo",
        }
        return forks.Interpreter(str(python), tuple(variables.items()))


def describe(folder):
    """Return the end of what the launches in ``folder`` have printed."""
    files = sorted([*folder.glob("*/console.txt"), *folder.glob("*/run/logs/replica_*.0.log")])
    return "\n".join(f"== {file}\n{file.read_text(errors='replace')[-2500:]}" for file in files)


def _make_tools(folder):
    from torchft_plus.titan import assets

    assets.make(folder, count=200)
    spellings.write(folder)
    command = ["cc", "-shared", "-fPIC", "-o", folder / "slow_storage.so", HERE / "slow_storage.c", "-ldl"]
    subprocess.run(command, check=True, timeout=300)
    return folder


def _stock_imports(case):
    if case.front_end == "titan":
        return (*forks.TORCH, "differential.jobs.with_titan")
    return forks.STOCK_FRAMEWORKS if case.needs_frameworks() else forks.TORCH


def _our_imports(case):
    if case.front_end == "titan":
        return (*forks.TITAN, "differential.jobs.with_titan")
    return forks.FRAMEWORKS if case.needs_frameworks() else forks.PLAIN


def _torchrun(case, folder, script):
    address = ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    return [forks.TORCHRUN, f"--nproc-per-node={case.world_size}", *address, *script]


def _launcher(case, folder, script):
    """Every key that is not set here has its default, and no timeout is among these."""
    keys = {
        "launch.replicas": case.groups,
        "launch.ranks_per_replica": case.ranks,
        "launch.command": ["python", *script],
        "launch.folder": str(folder / "run"),
        "launch.patch_trainers": case.front_end.startswith("patched_"),
        "fault_tolerance.enable": True,
    }
    if case.windows != "none":
        keys |= {f"fault_tolerance.{key}": value for key, value in _window_keys(case).items()}
    elif case.names_batch():
        keys["fault_tolerance.batch"] = case.batch
    if case.names_autosave():
        keys["fault_tolerance.autosave"] = str(folder.parent / "autosave")
    if case.device == "cuda":
        keys["launch.gpus_per_rank"] = 1
    if case.carries_state:
        keys["fault_tolerance.state_transport"] = "communicator"
    if case.audits:
        keys |= {"fault_tolerance.audit_every": 2, "fault_tolerance.reader_state_every": 2}
    text = "".join(f"{key} = {json.dumps(one)}\n" for key, one in keys.items())
    if case.has(fault="dead_link", device="cpu"):
        target = f"replica_1.{case.ranks - 1}"
        text += f'[[chaos]]\nat_step = {disturbances.DEAD_LINK_AFTER}\ndead_link = "{target}"\n'
    (folder / "run.toml").write_text(text)
    return [forks.LAUNCHER, "run", str(folder / "run.toml")]


def _window_keys(case):
    if case.front_end != "titan":
        return {}
    if case.windows != "streaming":
        return {"semi_sync_method": case.windows, "sync_steps": WINDOW}
    return {
        "semi_sync_method": "diloco",
        "sync_steps": 2 * WINDOW,
        "num_fragments": 2,
        "fragment_sync_delay": outer_loop.DELAY,
        "fragment_update_alpha": outer_loop.ALPHA,
    }


def _record(launch):
    file = launch.folder / "run/summary.json"
    summary = json.loads(file.read_text()) if file.exists() else {}
    reservations = tuple((one["code"], one["text"]) for one in summary.get("coded_reservations", ()))
    return Record(launch.process.returncode, launch.reports, reservations, summary.get("reason", ""))
