"""A run that is described by flags and a command instead of a run file."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from lighthouse.common.command_line import UsageError
from torchft_plus.cli import _commands, main
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.run_paths import for_host
from torchft_plus.tools.commands.run_arguments import read_command, read_run_arguments
from torchft_plus.tools.runs.run import load_for_launch

TEXT = [
    *("", "--", "-m", "--replicas", "--launch.replicas", "x.toml", "3.10", "~/data", "$HOME/data", "$$", "$(HOST)"),
    *("a b", "it's", '"quoted"', "back\\slash", "two\nlines", "`id`; # {name}", "\x7f\u00e9\U0001f600"),
]  # fmt: skip


def read(words, command="run"):
    options = read_run_arguments(_commands()[command].parser(), words)
    return for_host(load_for_launch(options.file, options.overrides), {"HOME": "/home/user"}).launch


@pytest.mark.parametrize(
    ("line", "layout", "command"),
    [
        ("--replicas 4 --ranks-per-replica 8 -- tool train x.yaml", (4, 8, 1), "tool train x.yaml"),
        ("--replicas=2 --standalone --nproc_per_node=4 a.py --nnodes 3", (2, 4, 1), "python a.py --nnodes 3"),
        ("--replicas 2 -m --nproc-per-node 2 pkg.train -m", (2, 2, 1), "python -m pkg.train -m"),
        ("--replicas 2 --no_python ./a.py x.toml", (2, 1, 1), "./a.py x.toml"),
        ("--replicas 2 python3 -u a.py --replicas 3", (2, 1, 1), "python3 -u a.py --replicas 3"),
        ("--replicas 2 torchrun --nproc_per_node=2 a.py", (2, 2, 1), "python a.py"),
        ("--replicas 2 --launch.patch_trainers a.py", (2, 1, 1), "python a.py"),
        ("--replicas 2 --launch.env.MODEL b.py a.py", (2, 1, 1), "python a.py"),
        ("--replicas 2 -- a.py", (2, 1, 1), "python a.py"),
        ("--replicas 2 -- torchrun --nproc-per-node 3 --master_port 1 a.py -x", (2, 3, 1), "python a.py -x"),
        ("--replicas 2 -- python -m torch.distributed.run --nnodes 1:1 -m a", (2, 1, 1), "python -m a"),
        ("--launch.backend slurm --replicas 3 --nnodes 2 --nproc-per-node 8 a.py", (3, 16, 2), "python a.py"),
        ("--launch.backend=slurm --ranks_per_replica 16 --nproc-per-node 8 a.py", (1, 16, 2), "python a.py"),
        ("--launch.env.RECIPE x.toml --launch.replicas 2 -- tool", (2, 1, 1), "tool"),
    ],
)
def test_flags_describe_the_run(line, layout, command):
    launch = read(shlex.split(line))
    assert (launch.replicas, launch.ranks_per_replica, launch.cluster.hosts_per_replica) == layout
    assert shlex.join(launch.command) == command


def test_flags_override_a_file(tmp_path):
    (file := tmp_path / "run.toml").write_text(
        '[launch]\nreplicas = 5\ngpus_per_rank = 2\ncommand = ["old"]\n'
    )
    launch = read([str(file), "--replicas", "2", "--max-restarts", "0", "--", "new"])
    assert (launch.replicas, launch.gpus_per_rank, launch.restarts.max_restarts) == (2, 2, 0)
    assert launch.command == ("new",)


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("--replicas 2", "required: FILE, or a command after --"),
        ("--replicas 2 --", "the command is missing"),
        ("--replicas 2 -m", "the command is missing"),
        ("--replicas 2 tool train", "put -- before the command"),
        ("--replicas 2 -- torchrun --standalone tool", "put -- before the command"),
        ("-- --replicas 2 a.py", "put the launcher's flags before --"),
        ("--replica 2 a.py", "did you mean --replicas?"),
        ("--replicas 0 a.py", "launch.replicas is 0"),
        ("--replicas 2 --launch.replicas 3 a.py", "--launch.replicas is also set"),
        ("--nproc-per-node gpu a.py", "give a number instead of 'gpu'"),
        ("--nproc-per-node 0 a.py", "give 1 or more"),
        ("--nnodes 1:4 a.py", "--launch.max_replicas"),
        ("--ranks-per-replica 4 --nnodes 2 --nproc-per-node 4 a.py", "describe one group, is 8"),
        ("--node_rank 1 a.py", "one launcher starts all nodes"),
        ("--run-path a.py", "torchrun's --run-path is not supported"),
        ("--replicas 2 -- accelerate launch a.py", "accelerate would start ranks of its own"),
        ("--replicas 2 none.py", "there is no none.py"),
    ],
)
def test_a_mistake_is_named(line, sentence, capsys):
    assert main(["check", *shlex.split(line)]) == 2
    assert sentence in capsys.readouterr().err


def test_flags_without_effect_are_explained(capsys):
    assert main(["check", "--rdzv_backend", "c10d", "--tee=3", "--", "true"]) == 0
    written = capsys.readouterr()
    assert "The run is good: 1 groups" in written.out
    for sentence in ("--rdzv-backend has no effect", "--tee has no effect", "add --replicas N"):
        assert sentence in written.err


@pytest.mark.slow
def test_ranks_get_the_arguments_unchanged(tmp_path):
    (tmp_path / "show.py").write_text(
        "import json, os, sys\n"
        "with open(os.environ['REPLICA_ID'] + '.' + os.environ['RANK'], 'w') as file:\n"
        "    json.dump(sys.argv[1:], file)\n"
    )
    flags = ["--replicas", "1", "--nproc-per-node", "2", "--launch.zygote=false"]
    command = [sys.executable, "-m", "torchft_plus", "run", *flags, "show.py", *TEXT]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    for rank in range(2):
        assert json.loads((tmp_path / f"replica_0.{rank}").read_text()) == TEXT, ended.stdout
    assert len(list(tmp_path.glob("outputs/show-*"))) == 1


def test_a_batch_script_contains_the_run(capsys):
    assert (
        main(["slurm", "--replicas", "4", "--nproc-per-node", "8", "--gpus-per-rank=1", "--", "echo", *TEXT])
        == 0
    )
    script = capsys.readouterr().out
    assert "--job-name=echo\n" in script and "--nodes=4\n" in script and "--gpus-per-node=8" in script
    line = next(line for line in script.splitlines() if line.startswith("run="))
    printed = subprocess.run(
        ["bash", "-c", line + "; printf '%s\\0' \"${run[@]}\""], capture_output=True, text=True, check=True
    )
    launch = read(printed.stdout.split("\0")[:-1])
    assert (launch.replicas, launch.ranks_per_replica, launch.command) == (4, 8, ("echo", *TEXT))


def test_manifests_contain_the_run(tmp_path, capsys):
    assert main(["kubernetes", "--image", "image", "--replicas", "2", "--", "my_tool", *TEXT]) == 0
    written = capsys.readouterr()
    assert "add --gpus-per-rank 1" in written.err
    objects = {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(written.out)}
    Path(file := tmp_path / "run.toml").write_text(objects["ConfigMap", "my-tool-run"]["data"]["run.toml"])
    job = objects["JobSet", "my-tool-g1"]["spec"]["replicatedJobs"][0]["template"]
    command, _, *arguments = job["spec"]["template"]["spec"]["containers"][0]["args"]
    launch = read([str(file), *(word.replace("$$", "$") for word in arguments)], command)
    assert (launch.replicas, launch.command) == (2, ("my_tool", *TEXT))


@pytest.mark.parametrize(
    "line", ["a.py -x", "-m pkg.train", "torchrun a.py", "torchrun -m pkg.train", "tool train"]
)
def test_an_update_reads_its_command_as_run_does(line):
    assert tuple(read_command(line.split())) == read(["--replicas", "2", "--", *line.split()]).command


def test_an_update_cannot_change_the_size_of_a_group():
    with pytest.raises(UsageError, match="cannot take '--nproc-per-node'"):
        read_command(["torchrun", "--nproc-per-node", "2", "a.py"])


@pytest.mark.parametrize(
    "line",
    [
        "gradient_codec=int8",
        "batch=elastic",
        "on_death=skip batch=constant",
        "max_micro_batches=2 batch=constant",
        "semi_sync_method=diloco",
    ],
)
def test_a_key_that_the_ranks_would_refuse_with_exact_sums_is_refused_before_they_start(line):
    keys = [f"--fault_tolerance.{setting}" for setting in line.split()]
    read(["--replicas=2", *keys, "a.py"])
    with pytest.raises(
        ConfigError, match=f"{line.partition('=')[0]} conflicts with fault_tolerance.exact_sums"
    ):
        read(["--replicas=2", *keys, "--fault_tolerance.exact_sums=true", "a.py"])


@pytest.mark.parametrize("key", ["successor_timeout_s", "notice_s", "finish_timeout_s"])
def test_a_time_that_would_overflow_is_refused(key):
    with pytest.raises(ConfigError, match=f"{key} is 1e.308, but the limit"):
        read(["--replicas=2", f"--launch.{key}=1e308", "a.py"])
