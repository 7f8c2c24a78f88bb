"""Runs a case under torchrun or under the launcher, and returns its record: the calls by rank and process."""

import json
import os
from pathlib import Path

from contract_rig import preload_for, without_noise
from support import forks
from support.ports import free_port

from transparency.cases import GROUPS

_HERE = Path(__file__).parent
_RANK = _HERE / "rank.py"
_DEADLINE_S = 400


def stock_record(case, folder):
    address = ["--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    torchrun = [forks.TORCHRUN, f"--nproc-per-node={GROUPS * case.ranks}", *address]
    return _run(case, folder, [*torchrun, *_script(case, folder)])


def our_record(case, folder, script=_RANK, expected=0):
    keys = {
        "launch.replicas": GROUPS,
        "launch.ranks_per_replica": case.ranks,
        "launch.command": ["python", *_script(case, folder, script)],
        "launch.folder": str(folder / "run"),
        "launch.patch_trainers": case.is_patched,
        "launch.max_restarts": 0,
        "fault_tolerance.enable": True,
    }
    (folder / "run.toml").write_text("".join(f"{key} = {json.dumps(one)}\n" for key, one in keys.items()))
    return _run(case, folder, [forks.LAUNCHER, "run", str(folder / "run.toml")], expected)


def read_record(folder):
    record = {}
    for file in sorted(folder.glob("calls-*.jsonl")):
        _, rank, process = file.stem.split("-")
        record[int(rank), process] = [json.loads(line) for line in file.read_text().splitlines()]
    return record


def _script(case, folder, script=_RANK):
    return [str(script), json.dumps({"case": case, "folder": str(folder)})]


def _run(case, folder, arguments, expected=0):
    if case.front_end == "titan":
        from torchft_plus.titan import assets

        assets.make(folder, count=20)
    paths = filter(None, [os.environ.get("PYTHONPATH"), *map(str, _HERE.parents[:3])])
    variables = {"PYTHONPATH": os.pathsep.join(paths), "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    console = folder / "console.txt"
    process = forks.Forked(arguments, os.environ | variables, console, preload_for(case.front_end))
    try:
        status = process.wait(_DEADLINE_S)
    finally:
        process.kill()
        process.wait()
    logs = [console, *folder.glob("run/logs/replica_*.log")]
    assert status == expected, f"status {status} in {folder}\n" + "\n".join(
        without_noise(one)[-1500:] for one in logs
    )
    return read_record(folder)
