"""What --patch-trainers does to the processes of a rank. The frameworks' side is in integrations/test_patched_trainers.py."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from multiprocessing.connection import wait

import pytest
from support.launching import ROOT, eventually, fork_command

from torchft_plus.cli import main
from torchft_plus.core.process.pidfd import open_pidfd

WRAPPER = "import subprocess, sys\nsubprocess.run([sys.executable, *sys.argv[1:]], check=True)\n"
TORCHRUN = ["wrapper.py", "-m", "torch.distributed.run", "--nproc-per-node"]
pytestmark = pytest.mark.slow


@pytest.fixture
def start(tmp_path):
    (tmp_path / "wrapper.py").write_text(WRAPPER)
    started = []

    def start(*words, **variables):
        command = [sys.executable, "-m", "torchft_plus", "run", "--patch-trainers", "--replicas=1"]
        command += ["--launch.folder=run", "--launch.preload=[]", *words]
        environment = os.environ | {"PYTHONPATH": str(ROOT)} | variables
        started.append(
            fork_command(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True)
        )
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()


def finish(process):
    output = process.communicate(timeout=200)[0]
    return process.returncode, output


def spawns(folder):
    events = map(json.loads, (folder / "run/events/launcher.jsonl").read_text().splitlines())
    return [one for one in events if one["kind"] == "spawn" and one["replica_id"] != "lighthouse"]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("zygote", [True, False])
def test_a_console_script_without_a_trainer_fails_and_keeps_its_sitecustomize(zygote, start, tmp_path):
    (own := tmp_path / "own").mkdir()
    (own / "sitecustomize.py").write_text("MARK = 'mine'\n")
    (own / "tool").write_text(
        f"#!{sys.executable}\nimport json, sitecustomize, sys\n"
        "forked = 'torchft_plus.core.launch.host.prctl' in sys.modules\n"
        "json.dump([sitecustomize.MARK, forked, sys.argv[1:]], open('seen', 'w'))\n"
    )
    (own / "tool").chmod(0o755)
    paths = {"PATH": f"{own}:{os.environ['PATH']}", "PYTHONPATH": f"{own}:{ROOT}"}
    status, output = finish(start(f"--launch.zygote={zygote}", "--", "tool", "train", **paths))
    assert json.loads((tmp_path / "seen").read_text()) == ["mine", zygote, ["train"]]
    assert status == 1 and "covers only transformers.Trainer and Lightning's Trainer" in output
    assert "is made fault tolerant" in output and len(spawns(tmp_path)) == 1


@pytest.mark.long
def test_a_nested_torchrun_runs_one_worker_for_each_rank(start, tmp_path):
    (tmp_path / "worker.py").write_text(
        "import os\nwith open('seen', 'a') as file:\n"
        "    print(*(os.environ[name] for name in ('RANK', 'LOCAL_RANK', 'WORLD_SIZE')), file=file)\n"
    )
    finish(start("--nproc-per-node=2", "--launch.stop_grace_s=200", *TORCHRUN, "2", "worker.py"))
    assert sorted((tmp_path / "seen").read_text().splitlines()) == ["0 0 2", "1 1 2"]


def test_a_nested_torchrun_of_another_size_is_refused_without_a_restart(start, tmp_path):
    status, output = finish(start(*TORCHRUN, "8", "worker.py"))
    assert status == 2 and "--nproc-per-node 8, but a group has 1 and 1" in output
    assert len(spawns(tmp_path)) == 1


@pytest.mark.long
def test_a_child_forms_its_own_process_group_although_its_parent_has_one(start, tmp_path):
    join = "import sys, torch, torch.distributed as dist\ndist.init_process_group('gloo')\n"
    add = "dist.all_reduce(total := torch.tensor(len(sys.argv) + dist.get_rank()))\n"
    note = "print(sys.argv[0], total.item(), file=open('seen', 'a'), flush=True)\n"
    (tmp_path / "child.py").write_text(join + add + note)
    (tmp_path / "parent.py").write_text(join + add + note + WRAPPER)
    finish(start("--nproc-per-node=2", "--launch.stop_grace_s=200", "parent.py", "child.py"))
    assert sorted((tmp_path / "seen").read_text().splitlines()) == ["child.py 3"] * 2 + ["parent.py 5"] * 2


def test_a_second_training_process_of_a_rank_is_refused(start, tmp_path):
    claim = "from torchft_plus.core.process.training_process import claim_rank\nclaim_rank()\n"
    (tmp_path / "first.py").write_text(claim + WRAPPER)
    (tmp_path / "second.py").write_text(claim)
    status, output = finish(start("first.py", "second.py"))
    assert status == 2 and "several training processes in one rank" in output


def test_the_training_process_dies_with_the_launcher(start, tmp_path):
    (tmp_path / "child.py").write_text(
        "import os, signal\nfrom torchft_plus.core.process.training_process import claim_rank\n"
        "claim_rank()\nos.symlink(str(os.getpid()), 'pid')\nsignal.alarm(200)\nsignal.pause()\n"
    )
    launcher = start("wrapper.py", "child.py")
    eventually((tmp_path / "pid").is_symlink)
    child = open_pidfd(int(os.readlink(tmp_path / "pid")))
    launcher.kill()
    assert wait([child], 100)
    os.close(child)


CHILD = """\
import os, pathlib, signal, sys, torch, torchft_plus as ft
manager, model = ft.Manager(), torch.nn.Linear(1, 1)
model, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters()))
try:
    while True:
        optimizer.zero_grad()
        model(torch.ones(1)).sum().backward()
        optimizer.step()
        if manager.current_step() == 20:
            pathlib.Path("training").touch()
            if sys.argv[1:] == ["dies"]:
                os.kill(os.getpid(), signal.SIGKILL)
except ft.GracefulExit:
    pathlib.Path("left").touch()
"""


@pytest.mark.long
def test_a_stop_reaches_the_training_process_behind_a_wrapper(start, tmp_path):
    (tmp_path / "child.py").write_text(CHILD)
    launcher = start("--launch.stop_grace_s=100", "wrapper.py", "child.py")
    eventually((tmp_path / "training").exists, 200)
    launcher.send_signal(signal.SIGTERM)
    assert finish(launcher)[0] == 143 and (tmp_path / "left").exists()


@pytest.mark.long
def test_a_wrapper_cannot_hide_that_training_has_died(start, tmp_path):
    (tmp_path / "child.py").write_text(CHILD)
    (tmp_path / "wrapper.py").write_text(WRAPPER.replace("check=True", "check=False"))
    status, output = finish(start("wrapper.py", "child.py", "dies"))
    assert status == 1 and "before its trainer had finished" in output


def test_an_interpreter_that_ignores_the_path_is_refused(capsys):
    assert main(["check", "--patch-trainers", "--", "python", "-uI", __file__]) == 2
    assert "which -uI turns off" in capsys.readouterr().err


@pytest.mark.long
def test_an_agent_gets_the_command_and_the_option_without_a_run_file(start, tmp_path):
    (tmp_path / "ssh").write_text('for word; do :; done\nexec sh -c "$word"\n')
    (tmp_path / "show.py").write_text(
        "import json, os, sys\njson.dump([os.environ['PYTHONPATH'], sys.argv[1:]], open('seen', 'w'))\n"
    )
    hosts = ["--launch.backend=ssh", '--launch.hosts=["127.0.0.1"]', '--launch.ssh_command=["sh", "ssh"]']
    binds = ["--launch.bind=127.0.0.1:0", "--lighthouse.bind=127.0.0.1:0", "--launch.env.RECIPE=x.toml"]
    status, output = finish(start(*hosts, *binds, "--autosave=off", "show.py", "$HOME/a b", "--"))
    path, words = json.loads((tmp_path / "seen").read_text())
    assert path == f"{ROOT}/torchft_plus/tools/startup:{ROOT}" and words == ["$HOME/a b", "--"]
    assert status == 1 and "without a committed step" in output
