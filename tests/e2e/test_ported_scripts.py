"""The two diffs of docs/pytorch.md: after a kill, and after a resume, the port has trained what the original does."""

import os
import re
from pathlib import Path

import pytest
import torch
from support.forks import Forked

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.launch.host.ports import PortPicker

PAGE = Path(__file__).parents[2] / "docs/pytorch.md"
DDP, FSDP = re.findall(r"```diff\n(.*?)```", PAGE.read_text(), re.DOTALL)


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Start a group. Return a function that waits for it and returns its number of updates and its full parameters."""
    monkeypatch.chdir(tmp_path)
    processes, log, ports = [], tmp_path / "log", PortPicker()

    def start(script, ranks, dies_after=0, **variables):
        port = ports.pick()
        variables |= {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
        results = [f"{len(processes) + rank}.pt" for rank in range(ranks)]
        for rank, result in enumerate(results):
            words = [str(Path(__file__).with_name("ported_script.py")), script, result, str(dies_after)]
            processes.append(Forked(words, os.environ | variables | {"RANK": str(rank)}, log))
        own = processes[-ranks:]

        def wait():
            statuses = [process.wait(100) for process in own]
            assert all(statuses) if dies_after else not any(statuses), log.read_text()
            if dies_after:
                return None
            updates, shards = zip(*map(torch.load, results), strict=True)
            return updates[0], [torch.cat(parts) for parts in zip(*shards, strict=True)]

        return wait

    yield start
    for process in processes:
        process.kill()
        process.wait()


@pytest.mark.variants(ci=1)
@pytest.mark.e2e
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("diff", "ranks", "steps", "saved"), [(DDP, 1, 24, 16), (FSDP, 2, 20, 16)], ids=["DDP", "FSDP2"]
)
def test_a_port_trains_what_the_original_does(start, diff, ranks, steps, saved):
    for name, dropped in (("original.py", "+"), ("ported.py", "-")):
        Path(name).write_text("\n".join(line[1:] for line in diff.splitlines() if line[:1] != dropped))
    updates, expected = start("original.py", 2 * ranks)()
    assert updates == steps
    if diff is DDP:
        expected = [both.chunk(2)[0] for both in expected]

    def group(lighthouse, index, dies_after=0):
        job = {"TORCHFT_LIGHTHOUSE": lighthouse.address(), "NUM_REPLICA_GROUPS": "2"}
        job["TORCHFT_PLUS_JOB_ID"] = "ported"  # Each process has arguments of its own.
        return start("ported.py", ranks, dies_after, REPLICA_ID=f"replica_{index}", **job)

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:
        survivor = group(lighthouse, 1)
        group(lighthouse, 0, dies_after=11)()
        results = [group(lighthouse, 0)(), survivor()]
    if diff is DDP:
        torch.testing.assert_close(list(torch.load("model.pt").values()), results[0][1], rtol=0, atol=0)
    for newer in Path("checkpoints").glob(f"step-{steps}-*/*"):
        newer.unlink()
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as lighthouse:
        results += [wait() for wait in [group(lighthouse, 0), group(lighthouse, 1)]]
    assert [updates for updates, _ in results] == [steps - 11, steps, steps - saved, steps - saved]
    for _, parameters in results:
        torch.testing.assert_close(parameters, results[0][1], rtol=0, atol=0)
        torch.testing.assert_close(parameters, expected, rtol=0, atol=1e-4)
