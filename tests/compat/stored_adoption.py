"""Writes the run folder that a release's launcher leaves when it dies during an update, after a group has crashed.

    PYTHONPATH=CHECKOUT:tests:tests/clusters python tests/compat/stored_adoption.py tests/compat/fixtures/RELEASE

The oracle is what the release's own next launcher makes of the folder. The tests adopt it with today's code.
A second file has the policy's part of ``launcher.json`` for a group that fails its link tests.
"""

import contextlib
import json
import shutil
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from stored_runs import anonymous
from stored_state import pack
from support.ports import free_port
from test_stored_launcher import NOW_MS, make_policy

from lighthouse.common.security import Security
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch import supervisor
from torchft_plus.core.launch.events.backlog import Backlog
from torchft_plus.core.launch.handover import check_adoptable
from torchft_plus.core.launch.policy import interface as events
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.manager.start import same_program

HOSTS = ("host-0-0", "host-1-0")
KEPT = ("run.toml", "train.py", "run/launcher.json", "run/events/*.jsonl", "run/versions/**/*")
FOLDER = Path("run")
VERSIONS = FOLDER / "versions"


def next_launcher():
    """Return a launcher that has adopted the run in the current folder. It has no hosts and no Lighthouse."""
    run, backlog = RunFile.load(Path("run.toml")), Backlog(FOLDER)
    check_adoptable(run, backlog.history, FOLDER)
    doubles = dict.fromkeys(
        ("LighthouseProcess", "LighthouseProbe", "LighthouseReporter", "EventFollower"), mock.DEFAULT
    )
    offer = SimpleNamespace(allocations=(), can_release=False, can_replace=False)
    fleet = mock.Mock(hosts=HOSTS, offer=offer)
    with mock.patch.multiple(supervisor, make_fleet=lambda *_: fleet, **doubles) as made:
        made["EventFollower"].return_value.after_writes = lambda write: write()
        return supervisor.Supervisor(run, FOLDER, {}, mock.Mock(), Security(), backlog)


def adopt():
    """Return, as JSON values, what the next launcher and its agents know about the run in the current folder."""
    launcher = next_launcher()
    (FOLDER / "launcher.json").unlink()
    launcher._save()
    decisions = json.loads((FOLDER / "launcher.json").read_text())
    del decisions["format"]
    decisions["began"] = round(decisions["began"])
    for group in decisions["policy"]["groups"].values():
        group["until_ms"] = group["until_ms"] is not None  # A wait starts again at the adoption.
    observed = {
        "decisions": decisions,
        "rollout": asdict(launcher._updater._rollout),
        "status": versions.read(VERSIONS / "2" / versions.STATUS),
        "request": versions.read(VERSIONS / versions.REQUEST),
    }
    launcher._updater._begin(launcher._updater._take_request(), 0)
    observed["answer"] = versions.read(VERSIONS / "3" / versions.STATUS)["state"]
    for number in (1, 2):
        launch = versions.run_of(VERSIONS, number, versions.described_by(VERSIONS, number)).launch
        observed[f"version {number}"] = {
            key: getattr(launch, key) for key in ("command", "env", "preload", "replicas")
        }
    return json.loads(json.dumps(observed))


def interrupt_update(directory):
    from cluster_run import PROGRAM, ROOT, TOKEN, ClusterRun, kill  # Only the writer has it on its path.

    address = f"127.0.0.1:{free_port()}"
    keys = f'backend = "agents"\nadopt = true\ncopy_code = true\nbind = "{address}"\n[lighthouse]\nbind = "127.0.0.1:0"'
    with contextlib.closing(ClusterRun(directory, 2, keys, 'on_program_change = "refuse"', 120_000)) as run:
        script, file = ROOT / "tests/clusters/stand_in.py", directory / "run.toml"
        # Slower steps keep the logs short.
        (directory / "train.py").write_text(script.read_text().replace("time.sleep(step_s)", "time.sleep(1)"))
        file.write_text(file.read_text().replace(str(script), "train.py"))
        run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
        # A version copies the folders on PYTHONPATH, apart from our own packages.
        (packages := directory / ".packages").mkdir()
        for name in ("lighthouse", "torchft_plus"):
            (packages / name).symlink_to(Path(versions.__file__).parents[3] / name)
        run.environment["PYTHONPATH"] = str(packages)
        run.launch()
        run.until((run.folder / "versions/state.json").exists, "the copy")
        for host in HOSTS:
            run.start(
                host,
                [*PROGRAM, "agent", "run.toml", "--launcher", address, "--folder", "run", "--host", host],
            )
        began = run.await_all()
        kill(run.life("replica_1")["pids"])
        run.await_life("replica_1", began)
        run.start("update", [*PROGRAM, "update", "--timeout-s=900", "run", "train.py", "verbose"])
        run.until(lambda: run.events("launcher", "update", state="passed"), "the canary", 90)
        run.launcher.kill()
        run.launcher = None
        run.start("unanswered", [*PROGRAM, "update", "run", "--results-change"])
        run.until((run.folder / "versions/request.json").exists, "the second request")


def write_fingerprint():
    """Record train.py as a rank does whose events folder is the run's. Agents keep their own."""
    with mock.patch.dict(sys.modules, train=SimpleNamespace(__file__="train.py")):
        same_program.StoredPrograms(FOLDER / "events", 1, "replica_0").admit(same_program.fingerprint(), True)


def write_folder():
    with tempfile.TemporaryDirectory() as scratch:
        interrupt_update(Path(scratch))
        for path in (path for pattern in KEPT for path in Path(scratch).glob(pattern)):
            if path.is_file() and path.resolve() == path and path.suffix != ".pyc":
                copy = Path(str(path.relative_to(scratch)).replace(scratch, anonymous(scratch, scratch)))
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_text(anonymous(path.read_text(), scratch))
        with contextlib.chdir(shutil.copytree(".", Path(scratch, "adopted"))):
            expected = adopt()
    write_fingerprint()
    Path("expected.json").write_text(json.dumps(expected))


def write_repairs(file):
    """The group a was restarted for its link, has failed the tests again, and waits for a spare host."""
    suspected = events.Suspected(
        "a", ranks=(1,), failures=2, proven=True, alone=False, others_hold_state=True
    )
    policy = make_policy(hosts="123")
    for event in (
        *map(events.HostUp, "123"),
        *map(events.Progressed, "abc"),
        suspected,
        *(events.RankExited("a", rank, -9, False, False) for rank in range(2)),
        events.GroupGone("a", False),
        suspected,
    ):
        policy.handle(event, NOW_MS)
        policy.tick(NOW_MS)
    file.write_text(json.dumps(policy.save(0), indent=1) + "\n")


if __name__ == "__main__":
    write_repairs(Path(sys.argv[1]) / "launcher_repairs.json")
    pack(Path(sys.argv[1]).resolve() / "adoption.tar.xz", write_folder)
