"""What ``slurm``, ``kubernetes``, ``skypilot`` and ``check`` refuse, and what the first three ask a cluster for."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from torchft_plus.cli import main
from torchft_plus.tools.render import slurm_scripts
from torchft_plus.tools.render.slurm_scripts import read_part

ONE_JOB = read_part("one_job") + "\n"
ONLY_ONCE = read_part("only_once")
TITAN = "[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\n"
RECIPE = 'run = "my_recipes:small_llama"\n'
PLAIN = f'{TITAN}command = ["python", "-c", "pass"]\n'
KUBERNETES = "kubernetes --image train:1"
RENDERERS = ["slurm", KUBERNETES, "skypilot"]
SSH = "check --launch.backend ssh --launch.hosts"
Call = Callable[..., str]

OF_ALL = [
    ("--launch.hosts_per_replica 0", "launch.hosts_per_replica is 0"),
    ("--launch.hosts_per_replica 2 --launch.ranks_per_replica 3", "multiple of launch.hosts_per_replica (2)"),
    ("--launch.spare_hosts -1", "launch.spare_hosts is -1"),
    ("--launch.host_start_s 0", "launch.host_start_s is 0"),
    ("--launch.bind nowhere", "launch.bind is 'nowhere'"),
    ("--launch.adopt true", "launch.adopt needs launch.folder"),
    ('--launch.hosts \'["a", "b"]\'', 'launch.hosts applies only to launch.backend = "ssh"'),
    ("--launch.monarch_hosts a:b", "launch.monarch_hosts applies only"),
    ("--fault_tolerance.lighthouse a:1,b", "fault_tolerance.lighthouse is 'b'"),
]
OF_RENDERERS = [
    ("--name My_run", "name 'My_run'"),
    ("--name 3b", "name '3b'"),
    (f"--name {'a' * 37}", "up to 35"),
]
OF_ONE = [
    ("check --launch.backend lsf", "launch.backend is"),
    ("check --launch.ranks_per_replica 2 --launch.hosts_per_replica 2", "hosts_per_replica needs hosts"),
    ("check --launch.adopt true --launch.folder f", "launch.adopt needs hosts"),
    ("check --launch.backend monarch --launch.monarch_hosts mesh", "launch.monarch_hosts is 'mesh'"),
    ("check --launch.backend agents --launch.slurm_job 7", "launch.slurm_job applies only"),
    (f"{SSH} '[\"a\"]'", "launch.hosts has 1 hosts"),
    (f'{SSH} \'["a", "b"]\' --launch.spare_hosts 1', "spare_hosts is 3"),
    (f'{SSH} \'["a", "a"]\'', "names a host twice"),
    (f'{SSH} \'["a", "-oProxyCommand=x"]\'', "launch.hosts has '-oProxyCommand=x'"),
    ("slurm --minutes 0", "--minutes is 0"),
    ("slurm --minutes 1.5", "'1.5' is not a whole number"),
    ("slurm --max-jobs 0", "--max-jobs is 0"),
    ("slurm --minutes 5", "--warning-s is 300"),
    ("slurm --warning-s 0", "--warning-s is 0"),
    ("slurm --minutes 2000 --warning-s 65536", "--warning-s is 65536"),
    ("slurm --for-hosts gpu", "'gpu' is not a SLURM option"),
    ("slurm '--for-launcher=-p a\nreboot'", "is not a SLURM option"),
    ("kubernetes", "required: --image"),
    ("kubernetes --image ' '", "--image is empty"),
    (f"{KUBERNETES} --lighthouse-replicas 0", "--lighthouse-replicas is 0"),
    *(
        (f"{KUBERNETES} --{flag} 'My thing'", f"--{flag} is 'My thing'")
        for flag in (
            "data-claim",
            "run-claim",
            "token-secret",
            "tls-secret",
            "queue",
            "gpu-resource",
            "topology",
        )
    ),
    (f"{KUBERNETES} --topology example.org/rack", "name its LocalQueue with --queue"),
    (f"{KUBERNETES} --pod-patch none.yaml", "none.yaml cannot be read"),
    ("slurm --launch.srun_options '[\"image\"]'", "launch.srun_options has 'image'"),
    ("skypilot --launch.host_python python3", "launch.host_python applies only"),
    *(
        (f"{KUBERNETES} --{key} a:1", "are set by the manifests")
        for key in (
            "security.token_file",
            "lighthouse.bind",
            "lighthouse.store",
            "fault_tolerance.lighthouse",
        )
    ),
    ("skypilot --launch.gpus_per_rank 1", "name their type with --accelerator"),
    ("skypilot --accelerator H100:8", "--accelerator is 'H100:8'"),
    ("skypilot --port 0", "--port is 0"),
    ("skypilot --port 65536", "--port is 65536"),
]
MISTAKES = [
    *(
        (f"{command} {words}", PLAIN, sentence)
        for command in (*RENDERERS, "check --launch.backend agents")
        for words, sentence in OF_ALL
    ),
    *((f"{command} {words}", PLAIN, sentence) for command in RENDERERS for words, sentence in OF_RENDERERS),
    *((line, PLAIN, sentence) for line, sentence in OF_ONE),
    ("slurm --max-jobs 2", f"checkpointer = false\n{TITAN}", "--max-jobs needs a save"),
    (
        "slurm --max-jobs 2 --no-check",
        f"{RECIPE}checkpointer = false\n{TITAN}",
        "remove checkpointer = false",
    ),
    (KUBERNETES, f'{PLAIN}[[chaos]]\nat_step = 1\nkill = "lighthouse"', "a separate pod"),
]


@pytest.fixture
def call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Call:
    """Run a command on a run file with this text. Return its output, or its error if a refusal is expected."""
    monkeypatch.chdir(tmp_path)

    def said(line: str, text: str = PLAIN, *, status: int = 0, path: str = "run.toml") -> str:
        Path("run.toml").write_text(text)
        command, *words = shlex.split(line)
        found, written = main([command, path, *words]), capsys.readouterr()
        assert found == status, written.err
        if status:
            assert written.err.count("\n") == 1 and written.err.endswith(".\n") and not written.out
        return written.err if status else written.out

    return said


@pytest.mark.parametrize(("line", "text", "sentence"), MISTAKES, ids=[line for line, _, _ in MISTAKES])
def test_a_wrong_value_gets_a_one_line_error(call: Call, line: str, text: str, sentence: str) -> None:
    assert sentence in call(line, text, status=2)


@pytest.mark.parametrize("line", [*RENDERERS, f'{SSH} \'["a", "me@b"]\''])
def test_the_same_commands_pass_without_the_wrong_value(call: Call, line: str) -> None:
    assert "run.toml" in call(line)


def asked_of_skypilot(text: str) -> list[tuple[int, dict]]:
    """Return the nodes and the resources of each task but the launcher's."""
    tasks = [task for task in yaml.safe_load_all(text) if "run" in task and task["name"] != "launcher"]
    for task in tasks:
        del task["resources"]["job_recovery"]
    return [(task["num_nodes"], task["resources"]) for task in tasks]


def test_skypilot_refuses_a_run_file_that_would_not_be_copied(call: Call, tmp_path: Path) -> None:
    for path in (str(tmp_path / "run.toml"), f"../{tmp_path.name}/run.toml"):
        assert "only this directory is copied" in call("skypilot", status=2, path=path)


@pytest.mark.parametrize(
    ("words", "gpus"),
    [
        ("", 0),
        ("--launch.gpus_per_rank 2", 8),
        ("--fault_tolerance.process_group nccl", 4),
    ],
)
def test_all_three_ask_for_the_gpus_of_a_host(call: Call, words: str, gpus: int) -> None:
    words += " --launch.ranks_per_replica 8 --launch.hosts_per_replica 2"
    asked = [word for word in call(f"slurm {words}").split() if word.startswith("--gpus")]
    assert asked == [f"--gpus-per-node={gpus}"] * bool(gpus)
    assert yaml.safe_load(call(f"{KUBERNETES} --values {words}"))["gpusPerHost"] == gpus
    line = f"skypilot {words} {'--accelerator H100' * bool(gpus)}"
    wanted = {"accelerators": f"H100:{gpus}"} if gpus else {"cpus": "8+"}
    assert asked_of_skypilot(call(line)) == [(2, wanted)] * 2
    assert asked_of_skypilot(call(f"{line} --single-task")) == [(4, wanted)]


@pytest.mark.parametrize(("folder", "warns"), [("outputs/run", True), ("/bucket/run", False)])
def test_skypilot_warns_about_checkpoints_that_go_with_the_cluster(
    folder: str,
    warns: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(f'{TITAN}[checkpoint]\nenable = true\n[job]\ndump_folder = "{folder}"')
    assert main(["skypilot", "run.toml", "--no-check"]) == 0
    output = capsys.readouterr()
    assert (
        ("SkyPilot deletes with the cluster" in output.err) == ("goes with its node" in output.err) == warns
    )
    header, *tasks = yaml.safe_load_all(output.out)
    assert header["inter_connection"] == warns
    assert all(("--folder=/bucket/run/runs " in task["run"]) != warns for task in tasks)


@pytest.mark.parametrize(
    ("keys", "words", "folder"),
    [
        ('dump_folder = "/bucket"', "", "/bucket/runs"),
        ('dump_folder = "/bucket"', "--launch.folder /other", "/other"),
        ('dump_folder = "/bucket"', "--dump_folder here", "outputs/run"),
        ('dump_folder = "/scratch"\ncheckpointer.folder = "s3://bucket"', "", "outputs/run"),
    ],
)
def test_skypilot_keeps_the_run_folder_only_beside_checkpoints_that_last(
    call: Call, keys: str, words: str, folder: str
) -> None:
    assert f"--folder={folder} " in call(f"skypilot --no-check {words}", f"{RECIPE}{keys}\n{TITAN}")


def test_skypilot_says_what_a_lost_node_costs_a_single_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(PLAIN)
    assert main(["skypilot", "run.toml", "--single-task"]) == 0
    output = capsys.readouterr()
    assert "one lost node ends all groups without a save" in output.err
    task = yaml.safe_load(output.out)
    assert task["resources"]["job_recovery"] == {"recover_on_exit_codes": [75]}
    subprocess.run(["bash", "-n"], input=task["run"], text=True, check=True, timeout=60)


def test_skypilot_merges_each_section_of_a_patch_into_its_tasks(call: Call) -> None:
    Path("patch.yaml").write_text("all: {resources: {infra: aws}}\nhost: {resources: {use_spot: true}}")
    _, launcher, *groups = yaml.safe_load_all(call("skypilot --patch patch.yaml"))
    places = [(task["resources"]["infra"], "use_spot" in task["resources"]) for task in (launcher, *groups)]
    assert places == [("aws", False), ("aws", True), ("aws", True)]
    for text, message in (("resources: {}", "unknown key 'resources'"), ("all: 1", "must be a mapping")):
        Path("patch.yaml").write_text(text)
        assert message in call("skypilot --patch patch.yaml", status=2)


def test_skypilot_asks_for_the_fast_network_on_request(call: Call) -> None:
    text = call("skypilot --accelerator H100 --launch.gpus_per_rank 1 --network-tier best")
    assert asked_of_skypilot(text) == [(1, {"accelerators": "H100:1", "network_tier": "best"})] * 2


def test_slurm_and_skypilot_ask_for_the_hosts_and_gpus_of_workers(call: Call) -> None:
    text = f'{PLAIN}[[launch.workers]]\nname = "a"\ncommand = ["true"]\ncount = 5\nhosts = 2\ngpus = 1'
    assert {"--nodes=4", "--gpus-per-node=3"} <= set(call("slurm", text).split())
    assert "--accelerator" in call("skypilot", text, status=2)
    asked = asked_of_skypilot(call("skypilot --accelerator H100", text))
    assert asked == [(1, {"cpus": "2+"})] * 2 + [(1, {"accelerators": "H100:3"})] * 2
    asked = asked_of_skypilot(call("skypilot --accelerator H100 --single-task", text))
    assert asked == [(4, {"accelerators": "H100:3"})]


@pytest.mark.parametrize(
    ("text", "words", "saves"),
    [
        (TITAN, "", False),
        (TITAN, "--checkpoint.enable", True),
        (TITAN, "--checkpoint.enable false", False),
        (f"{TITAN}[checkpoint]\nenable = true", "", True),
        (f"{TITAN}[checkpoint]\nenable = true", "--checkpoint.enable=False", False),
        (f"{TITAN}[checkpoint]\nenable = true", "--checkpoint.no-enable", False),
        (f"{PLAIN}[checkpoint]\nenable = true", "", False),
    ],
)
def test_the_batch_script_asks_for_a_last_checkpoint_only_if_the_trainer_supports_it(
    call: Call, text: str, words: str, saves: bool
) -> None:
    assert ("--fault_tolerance.checkpoint_on_sigterm true" in call(f"slurm {words}", text)) == saves


@pytest.mark.parametrize("keys", ["", "checkpointer.interval = 100\n"], ids=["in the recipe", "in the file"])
def test_a_chain_resumes_with_or_without_a_checkpointer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], keys: str
) -> None:
    (tmp_path / "run.toml").write_text(RECIPE + keys + TITAN)
    assert main(["slurm", str(tmp_path / "run.toml"), "--max-jobs", "2", "--no-check"]) == 0
    assert "--max-jobs" not in capsys.readouterr().err


def test_no_parser_can_take_a_string_for_a_number_or_a_boolean(call: Call) -> None:
    words = ["3e-4", "1e3", "y", "0o17", "1_000"]
    overrides = " ".join(f"--mine.key{index} {word}" for index, word in enumerate(words))
    for line in (KUBERNETES, f"{KUBERNETES} --values"):
        printed = call(f"{line} {overrides} --gpu-resource y --launch.gpus_per_rank 1", f"\ufeff{PLAIN}")
        scalars = [token for token in yaml.scan(printed) if isinstance(token, yaml.ScalarToken)]
        assert {token.value for token in scalars if not token.plain} >= {*words, PLAIN}
        assert not {token.value for token in scalars if token.plain} & {*words}


def test_kubernetes_preserves_the_dollar_signs_of_an_override(call: Call) -> None:
    text = "$(HOST) $(TORCHFT_PLUS_TOKEN) $$ $DATA/x $"
    *_, job_set = yaml.safe_load_all(call(f"{KUBERNETES} --mine.note '{text}'"))
    pod = job_set["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]["spec"]
    # The kubelet reduces $$ to $ and replaces $(NAME), from left to right.
    seen = [
        re.sub(r"\$\$|\$\(\w+\)", lambda found: "$" if found[0] == "$$" else "0", word)
        for word in pod["containers"][0]["args"]
    ]
    assert text in seen and "--host=host-0-0" in seen


@pytest.mark.parametrize(
    ("option", "words"),
    [
        *(
            (f"--comment={text}", [f"--comment={text}"])
            for text in ("my first run", "it's", 'a "b" c', "run#2", "a\\b", "plain")
        ),
        ("-J my run", ["-J", "my run"]),
        ("--comment='a b'", ["--comment=a b"]),
        ("--partition=gpu --qos high", ["--partition=gpu", "--qos", "high"]),
    ],
)
def test_an_sbatch_line_keeps_its_value_whole(call: Call, option: str, words: list[str]) -> None:
    lines = call(f"slurm {shlex.quote(f'--for-launcher={option}')}").splitlines()
    last = [line for line in lines if line.startswith("#SBATCH")][-1]
    assert shlex.split(last.removeprefix("#SBATCH"), comments=True) == words


@pytest.mark.parametrize("line", RENDERERS)
def test_paths_are_left_for_the_cluster_to_expand(call: Call, line: str) -> None:
    assert "~/$ONLY_THERE/runs" in call(line, f"{PLAIN}folder = '~/$ONLY_THERE/runs'")


@pytest.mark.parametrize(
    ("patch", "message"),
    [
        ("", "must be a mapping"),
        ("a: [", "is not one YAML document"),
        ("hosts: {}", "unknown key 'hosts'"),
        ("host: {nodeSelector: {}}", "unknown key 'nodeSelector'"),
        ("host: {spec: null}", "host.spec in"),
        ("host: {metadata: {labels: {day: 2026-01-01}}}", "is not one YAML document"),
        ("host: {container: {env: {A: b}}}", "host.container.env in a patch must be a list"),
        ("all: {spec: {containers: [{name: agent}]}}", "use all.container"),
        (
            "all: {spec: {initContainers: {name: a}}}",
            "all.spec.initContainers in the pod patch patch.yaml must be",
        ),
        ("host: {metadata: {labels: null}}", "set only single labels to null"),
        pytest.param(
            "a0: &a0 [1]\n" + "".join(f"a{n + 1}: &a{n + 1} [{f'*a{n},' * 10}]\n" for n in range(9)),
            "with its aliases expanded",
            id="nested aliases",
        ),
        pytest.param(
            "a0: &a0 {a: 1}\n"
            + "".join(f"a{n + 1}: &a{n + 1} {{<<: [{f'*a{n},' * 10}]}}\n" for n in range(9)),
            "with its aliases expanded",
            id="nested merges",
        ),
        pytest.param(
            f"a: &a {'x' * 9_000}\nb: [{'*a,' * 900}]", "with its aliases expanded", id="long alias"
        ),
        ("a: &a [*a]", "with its aliases expanded"),
        pytest.param("[" * 3_000, "32 levels", id="deep"),
        ("a: !!bool maybe", "is not one YAML document"),
        pytest.param("#" * 200_000, "larger than 128 KiB", id="large file"),
    ],
)
def test_a_wrong_pod_patch_is_refused(call: Call, patch: str, message: str) -> None:
    Path("patch.yaml").write_text(patch)
    assert message in call(f"{KUBERNETES} --pod-patch patch.yaml", status=2)


@pytest.mark.parametrize(
    ("words", "is_kept"),
    [
        ("", False),
        ("--data-claim d", False),
        ("--job.dump_folder /data/x", False),
        ("--data-claim d --job.dump_folder /database", False),
        ("--data-claim d --job.dump_folder /data/../x", False),
        ("--data-claim d --job.dump_folder /data/x --checkpoint.folder /dev/shm/x", False),
        ("--data-claim d --job.dump_folder '$OUT/x' --launch.env.OUT /tmp", False),
        ("--pod-patch patch.yaml", False),
        ("--data-claim d --job.dump_folder /data/x", True),
        ("--data-claim d --checkpoint.folder /data/x", True),
        ("--data-claim d --job.dump_folder '$OUT/x' --launch.env.OUT /data", True),
        ("--checkpoint.folder s3://bucket/x", True),
        ("--pod-patch patch.yaml --job.dump_folder $PWD/x", True),
        ("--checkpoint.no-enable", False),
        ("--checkpoint.no-enable --data-claim d --job.dump_folder /data/x", True),
    ],
)
def test_checkpoints_must_outlive_a_pod(call: Call, tmp_path: Path, words: str, is_kept: bool) -> None:
    mount = {"container": {"volumeMounts": [{"name": "n", "mountPath": str(tmp_path)}]}}
    volume = {"spec": {"volumes": [{"name": "n", "nfs": {"server": "s", "path": "/"}}]}}
    Path("patch.yaml").write_text(yaml.safe_dump({"host": mount | volume}))
    line = f"{KUBERNETES} --no-check {words.replace('$PWD', str(tmp_path))}"
    printed = call(line, f"{TITAN}[checkpoint]\nenable = true", status=0 if is_kept else 2)
    assert ("inside a container" in printed) != is_kept


def test_a_job_without_a_lasting_folder_must_give_up_its_steps_by_name(call: Call) -> None:
    assert "set checkpointer = false" in call(f"{KUBERNETES} --no-check", TITAN, status=2)
    assert "inside a container" not in call(f"{KUBERNETES} --no-check", f"checkpointer = false\n{TITAN}")
    patched = f"{KUBERNETES} --launch.patch_trainers true"
    assert "--autosave off" in call(patched, status=2)
    assert 'kind: "Job"' in call(f"{patched} --fault_tolerance.autosave off")


@pytest.mark.parametrize(
    ("source", "warns"),
    [({"hostPath": {"path": "/mnt"}}, True), ({"csi": {"driver": "d"}}, True), ({"nfs": {}}, False)],
)
def test_checkpoints_on_a_volume_that_may_belong_to_one_node_get_a_warning(
    call: Call, capsys: pytest.CaptureFixture[str], source: dict[str, object], warns: bool
) -> None:
    mount = {"container": {"volumeMounts": [{"name": "n", "mountPath": "/mnt"}]}}
    Path("patch.yaml").write_text(
        yaml.safe_dump({"host": mount | {"spec": {"volumes": [{"name": "n"} | source]}}})
    )
    Path("run.toml").write_text(f'{TITAN}[checkpoint]\nenable = true\nfolder = "/mnt/x"')
    assert main(["kubernetes", "run.toml", "--image=x", "--no-check", "--pod-patch=patch.yaml"]) == 0
    assert ("may belong to one node" in capsys.readouterr().err) == warns


def test_a_host_requests_the_catch_up_memory_of_all_its_ranks(call: Call) -> None:
    line = f"{KUBERNETES} --values --launch.ranks_per_replica 8 --launch.gpus_per_rank 1"
    assert yaml.safe_load(call(line))["hostMemory"] == "64Gi"
    # 8 x 64 GB are 476.8 GiB.
    assert yaml.safe_load(call(f"{line} --fault_tolerance.catch_up_max_mb 64000"))["hostMemory"] == "541Gi"


@pytest.mark.parametrize(
    ("words", "has_rocm_torch", "vendor"),
    [
        ("--image x", False, "nvidia"),
        ("--image x", True, "amd"),
        ("--image rocm/primus", False, "amd"),
        ("--image nvcr.io/nvidia/pytorch", True, "nvidia"),
        ("--image x --fault_tolerance.process_group rccl", False, "amd"),
    ],
)
def test_pods_request_the_gpus_of_the_backend_the_image_or_torch(
    call: Call, words: str, has_rocm_torch: bool, vendor: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torchft_plus.tools.commands.rendering.torch_is_for_rocm", lambda: has_rocm_torch)
    values = yaml.safe_load(call(f"kubernetes {words} --values --launch.gpus_per_rank 1"))
    assert values["gpuResource"] == f"{vendor}.com/gpu"


@pytest.mark.parametrize(
    ("words", "is_amd"),
    [("H100", False), ("A10G", False), ("MI300X", True), ("X --fault_tolerance.process_group rccl", True)],
)
def test_skypilot_installs_a_torch_for_the_accelerator(call: Call, words: str, is_amd: bool) -> None:
    setup = yaml.safe_load(call(f"skypilot --single-task --accelerator {words}"))["setup"]
    assert ("/whl/rocm" in setup) == ("torch.version.hip" in setup) == is_amd
    _, *tasks = yaml.safe_load_all(call(f"skypilot --accelerator {words} --setup ''"))
    assert [task["setup"] for task in tasks] == [""] * 3


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.parametrize("refuses_more_time", [False, True])
def test_a_job_that_times_out_in_the_queue_asks_for_more_time_and_finally_gives_up(
    call: Call, tmp_path: Path, refuses_more_time: bool
) -> None:
    Path("job.sh").write_text(call("slurm --two-jobs --no-check"))
    programs = {
        "salloc": "kill -USR1 $PPID; exec sleep 60",
        "sbatch": "[[ $* = *--time=* ]] && exit 1\n" * refuses_more_time
        + 'echo "$*" > submitted; export -p | grep TORCHFT_PLUS_ > variables',
        **dict.fromkeys(("squeue", "scancel"), ""),
    }
    for name, body in programs.items():
        Path(name).write_text(f"#!/bin/bash\n{body}\n")
        Path(name).chmod(0o755)
    Path("variables").touch()
    environment = {
        "SLURM_JOB_ID": "6",
        "PYTHONPATH": str(Path(__file__).parents[4]),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }
    command = ["bash", "-c", "source ./variables; exec bash job.sh"]
    assert [subprocess.run(command, env=environment, timeout=100).returncode for _ in range(5)] == [
        0,
        0,
        0,
        0,
        1,
    ]
    minutes = re.findall(r"--time=(\d+)", Path("submitted").read_text())
    assert not minutes if refuses_more_time else int(minutes[0]) >= 2 * 5 + 240


@pytest.mark.parametrize("form", ["", "--two-jobs"])
@pytest.mark.parametrize(
    ("other", "queue", "restarts", "ends"),
    [
        ("", "5 6", "", True),
        ("--rehearse --minutes 9", "5 6", "", True),
        ("--mine.rate 2", "5 6", "", False),
        ("", "6 5", "", False),
        ("", "5 6", "1", False),
    ],
)
def test_a_job_ends_if_an_earlier_one_runs_the_same_run(
    call: Call, form: str, other: str, queue: str, restarts: str, ends: bool
) -> None:
    Path("other.sh").write_text(call(f"slurm --no-check {other}"))
    head, check, _ = call(f"slurm --no-check {form}").partition(ONLY_ONCE)
    slurm = f"squeue() {{ echo {queue}; }}; scontrol() {{ cat other.sh; }}\n"
    environment = {"SLURM_JOB_ID": "6", "SLURM_RESTART_COUNT": restarts, "PATH": os.environ["PATH"]}
    done = subprocess.run(
        ["bash", "-c", f"{slurm}{head}{check}\nexit 0"], env=environment, capture_output=True, timeout=60
    )
    assert (done.returncode, b"job 5 is already running" in done.stderr) == (2 * ends, ends)


def test_the_grace_period_covers_a_last_checkpoint(call: Call) -> None:
    line = f"{KUBERNETES} --values --launch.stop_grace_s 100.5 --fault_tolerance.busy_timeout_ms 200000"
    assert yaml.safe_load(call(line))["hostGraceSeconds"] == 331


def test_a_memory_request_replaces_the_default(call: Call) -> None:
    assert re.findall(r"--mem\S*", call("slurm")) == ["--mem=0"]
    assert re.findall(r"--mem\S*", call("slurm --two-jobs")) == ["--mem=4G", "--mem=0"]
    script = call("slurm --for-hosts=--mem-per-gpu=9G --for-launcher=--mem=1G")
    assert re.findall(r"--mem\S*", script) == ["--mem=1G", "--mem-per-gpu=9G"]


@pytest.mark.parametrize("form", ["", "--two-jobs"])
def test_a_gpu_request_replaces_the_default(call: Call, form: str) -> None:
    def keeps_ours(option: str) -> bool:
        return "--gpus-per-node=3" in call(f"slurm {form} --launch.gpus_per_rank 3 '--for-hosts={option}'")

    theirs = [
        "--gres=gpu",
        "--gres gpu:8",
        "--gres=nvme:1,gpu:mi300:8",
        "--tres-per-task=gres/gpu=8",
        "-G16",
        "-G 16",
    ]
    theirs += [
        "--gpus=16",
        "--gpus-per-task=8",
        "--gpus-per-socket=4",
        "--gpus-per-node=8",
        "-pa --gres=gpu:8",
    ]
    others = ["--gres=nvme:1", "--gres=gpumem:9", "--partition=gpu", "--mem-per-gpu=9G", "--gpu-bind=none"]
    assert list(filter(keeps_ours, theirs + others)) == others


@pytest.mark.parametrize(
    ("text", "words", "is_noted", "is_warned"),
    [
        (TITAN, "", True, True),
        (f"{RECIPE}checkpointer = false\n{TITAN}", "", True, True),
        (PLAIN, "--launch.spare_hosts 1", True, True),
        (PLAIN, "", True, False),
        (RECIPE + TITAN, "", True, False),
        (f"{RECIPE}checkpointer.interval = 9\n{TITAN}", "", False, False),
        (PLAIN, "--fault_tolerance.autosave saves", False, False),
        (TITAN, "--checkpoint.enable", False, False),
        (TITAN, "--two-jobs", False, False),
        (TITAN, "--launch.replicas 1", False, False),
    ],
)
@pytest.mark.parametrize("is_terminal", [False, True])
def test_one_job_without_checkpoints_is_told_of_two_jobs(
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    text: str,
    words: str,
    is_noted: bool,
    is_warned: bool,
    is_terminal: bool,
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: is_terminal)
    (tmp_path / "run.toml").write_text(text)
    assert main(["slurm", str(tmp_path / "run.toml"), "--no-check", *words.split()]) == 0
    script, errors = capsys.readouterr()
    assert ("pass --two-jobs" in script) == is_noted
    assert ("pass --two-jobs" in errors) == (is_warned or (is_noted and is_terminal))


@pytest.mark.parametrize(
    ("option", "variables", "status", "is_told"),
    [
        ("--partition=train", "JOB_PARTITION=batch", 2, True),
        ("-p train", "JOB_PARTITION=training", 2, True),
        ("-pa,train", "JOB_PARTITION=train", 0, False),
        ("--partition=train", "JOB_PARTITION=batch RESTART_COUNT=1", 0, False),
        ("-ptrain --qos high", "JOB_PARTITION=train JOB_QOS=low", 0, True),
        ("--account=Mine", "JOB_ACCOUNT=mine", 0, False),
        ("--account=mine", "", 0, False),
        ("--nodes=2-4", "JOB_NUM_NODES=3", 0, False),
    ],
)
def test_an_allocation_that_contradicts_for_hosts_gets_a_message(
    call: Call, option: str, variables: str, status: int, is_told: bool
) -> None:
    script = call(f"slurm --no-check '--for-hosts={option}'").removesuffix(ONE_JOB)
    settings = "".join(f"SLURM_{variable}\n" for variable in variables.split())
    words = ["bash", "-c", f"squeue() {{ :; }}\n{settings}{script}exit 0"]
    done = subprocess.run(words, capture_output=True, timeout=60)
    assert (done.returncode, b"--two-jobs" in done.stderr) == (status, is_told)


@pytest.mark.skipif(shutil.which("shellcheck") is None, reason="needs shellcheck on the PATH")
def test_shellcheck_accepts_the_parts_of_the_batch_scripts() -> None:
    parts = sorted(Path(slurm_scripts.__file__).parent.glob("*.sh"))
    done = subprocess.run(["shellcheck", *parts], capture_output=True, text=True, timeout=60)
    assert parts and done.returncode == 0, done.stdout


def test_a_site_that_hides_its_partitions_adds_nothing_to_the_output(call: Call) -> None:
    script = call("slurm --no-check --for-hosts=--constraint=fast").removesuffix(ONE_JOB)
    squeue = "squeue() { echo 'slurm_load_partitions: Access/permission denied' >&2; }"
    done = subprocess.run(["bash", "-c", f"{squeue}\n{script}exit 0"], capture_output=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.parametrize("is_over", [False, True])
def test_no_step_is_missed_after_the_verdict(tmp_path: Path, is_over: bool) -> None:
    (tmp_path / ("result" if is_over else "other")).touch()
    step = ONE_JOB[ONE_JOB.index("step() {") : ONE_JOB.index("is_starting() {")]
    stubs = 'say() { echo "$*"; }; setsid() { :; }; sleep() { :; }'
    words = ["bash", "-c", f"files=$0; {stubs}\n{step}step agent n2", str(tmp_path)]
    done = subprocess.run(words, capture_output=True, timeout=60)
    assert (b"has not started on n2" in done.stdout) != is_over


@pytest.mark.parametrize("words", ["", "--two-jobs", "--for-launcher=-pcpu", "--launch.max_replicas 3"])
def test_a_run_is_one_job_unless_its_launcher_needs_its_own(call: Call, words: str) -> None:
    assert f"#SBATCH --nodes={1 if words else 2}\n" in call(f"slurm {words}")


def test_what_only_the_hosts_python_has_is_left_to_it(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torchft_plus.tools.runs.check.find_spec", lambda _: None)
    line = "check --require-files --launch.backend slurm --fault_tolerance.batch constant"
    text = f'{RECIPE}{TITAN}preload = ["only_in_the_image"]'
    assert "only_in_the_image" in call(line, text, status=2)
    assert "left to launch.host_python" in call(f"{line} --launch.host_python /opt/python", text)


def test_slurm_warns_about_a_missing_file(call: Call, capsys: pytest.CaptureFixture[str]) -> None:
    Path("run.toml").write_text(f'{TITAN}command = ["python", "missing.py"]')
    assert main(["slurm", "run.toml"]) == 0 and "missing.py" in capsys.readouterr().err
