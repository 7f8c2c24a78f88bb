"""``slurm``, ``kubernetes``, ``skypilot`` and ``examples``: the commands that generate files instead of running."""

from __future__ import annotations

import argparse
import contextlib
import io
import math
import os
import re
import secrets
import shlex
import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from lighthouse.common import strict_paths
from lighthouse.common.buckets import is_on_bucket
from lighthouse.common.command_line import GOOD, PROGRAM, Parser, whole
from lighthouse.common.text_files import decode, read_bounded
from lighthouse.tools import Command
from torchft_plus.core.communicators.backends import needs_gpu
from torchft_plus.core.config import ConfigError, RunFile, read_document, secret_arguments, toml_file
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.core.config.paths import Expander, escape
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.device.environment import torch_is_for_rocm
from torchft_plus.core.launch.host.main import longest_shutdown_s
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import quorum_arguments
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.launch.run_state import groups_to_admit
from torchft_plus.tools.commands.running import file_parser
from torchft_plus.tools.render import LAUNCHER_PORT, kubernetes, secret_files, skypilot, slurm
from torchft_plus.tools.render.kubernetes_pods import DATA, host_pod
from torchft_plus.tools.render.kubernetes_storage import lasting_mounts, storage_of
from torchft_plus.tools.render.kubernetes_values import MAX_NAME_CHARS, Object, Values
from torchft_plus.tools.render.outputs import DUMP_FOLDER, UNFINISHED, output_folders
from torchft_plus.tools.render.pod_patch import MAX_PATCH_BYTES, parse_patch, parse_sections
from torchft_plus.tools.runs.check import check, check_for_elsewhere
from torchft_plus.tools.runs.run import load_for_launch

_LABEL = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_QUALIFIED_NAME = rf"({_LABEL}(\.{_LABEL})*/)?[A-Za-z0-9]([A-Za-z0-9_.-]{{0,61}}[A-Za-z0-9])?"


_PLAIN_KEY = re.compile(r"(?!(yes|off|true|false|null)$)[a-z][\w./-]{2,}", re.IGNORECASE)


class _Dumper(yaml.SafeDumper):
    """Quotes every string value, because YAML parsers disagree on whether ``3e-4`` or ``y`` is one."""

    def ignore_aliases(self, data: Any) -> bool:
        return True

    def represent_text(self, data: str) -> yaml.ScalarNode:
        return self.represent_scalar("tag:yaml.org,2002:str", data, style="|" if "\n" in data else '"')

    def represent_table(self, data: dict[str, Any]) -> yaml.MappingNode:
        node = self.represent_dict(data)
        for key, _ in node.value:
            if _PLAIN_KEY.fullmatch(key.value):
                key.style = None
        return node


_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_representer(dict, _Dumper.represent_table)


def _print_yaml(*documents: object) -> int:
    yaml.dump_all(documents, sys.stdout, _Dumper, sort_keys=False, width=1 << 16)
    return GOOD


def _parser(command: str, description: str) -> Parser:
    parser = file_parser(command, description)
    parser.add_argument("--name", default="", help="the run's name (default: from the file or the command)")
    parser.add_argument(
        "--no-check",
        action="store_true",
        help="skip the checks that need the model's code or files, if this machine lacks them",
    )
    return parser


def _load(options: argparse.Namespace, backend: str) -> tuple[RunFile, str]:
    """Load the run file as the backend will read it, and return it with the run's name."""
    as_read = load_for_launch(options.file, [*options.overrides, f"--launch.backend={backend}"])
    run = replace(as_read, trainer_arguments=as_read.trainer_arguments[:-2])
    overridden = any(word.startswith("--launch.") for word in run.arguments)
    if not overridden and "launch" not in read_document(run.path):
        raise ConfigError(
            f"{run.path} has no [launch] table: add one with the number of replica groups to start."
        )
    name = options.name or re.sub("[^a-z0-9]+", "-", run.name.lower()).strip("-")
    if not re.fullmatch(rf"(?=[a-z]){_LABEL}", name) or len(name) > MAX_NAME_CHARS:
        raise ConfigError(
            f"the run's name {name!r} must be a lowercase letter and up to {MAX_NAME_CHARS - 1} lowercase"
            " letters, digits or dashes: choose another with --name."
        )
    if run.path == NO_FILE and not run.worker_layout.most_gpus and options.gpus_per_rank is None:
        _warn("the job requests no GPUs: add --gpus-per-rank 1 if it needs them.")
    if not options.no_check:
        check_for_elsewhere(as_read)
    return run, name


def _slurm_parser() -> Parser:
    parser = _parser(
        "slurm", "Print the SLURM batch script of a run, for sbatch. The job runs in the current directory."
    )
    parser.add_argument(
        "--minutes", type=whole, default=240, help="the time limit of each job (default: 240)"
    )
    parser.add_argument(
        "--warning-s",
        type=whole,
        default=slurm.WARNING_S,
        help=f"seconds before the limit at which the run stops to save (default: {slurm.WARNING_S})",
    )
    parser.add_argument(
        "--max-jobs",
        metavar="N",
        type=whole,
        default=1,
        help="chain up to N jobs, each submitted at the limit of the last (default: 1)",
    )
    parser.add_argument(
        "--two-jobs",
        action="store_true",
        help="give the launcher a job of its own; --for-launcher and launch.max_replicas imply this",
    )
    for name, what in (("hosts", "the job of the groups"), ("launcher", "the launcher's own job")):
        text = f"pass an option to {what}, as in --for-{name}=--partition=gpu; may be repeated"
        parser.add_argument(f"--for-{name}", action="append", default=[], metavar="OPTION", help=text)
    return parser


def _slurm(options: argparse.Namespace) -> int:
    run, name = _load(options, "slurm")
    if not options.minutes or not options.max_jobs:
        raise ConfigError(f"--{'max-jobs' if options.minutes else 'minutes'} is 0: give 1 or more.")
    if not 0 < options.warning_s < 60 * options.minutes or options.warning_s > 65_535:
        raise ConfigError(f"--warning-s is {options.warning_s}: give 1 to 65535, and less than --minutes.")
    if (
        options.max_jobs > 1
        and run.launch.front_end is TORCHTITAN
        and run.training.get("checkpointer") is False
    ):
        raise ConfigError(
            "--max-jobs needs a save for the next job to resume from: remove checkpointer = false."
        )
    for option in (*options.for_hosts, *options.for_launcher):
        if not option.startswith("-") or option == "--" or not option.isprintable():
            raise ConfigError(
                f"{option!r} is not a SLURM option: write it as in --for-hosts=--partition=gpu."
            )
    chosen = slurm.SlurmOptions(
        options.minutes,
        options.warning_s,
        options.max_jobs,
        options.for_hosts,
        options.for_launcher,
        not options.no_check,
        options.two_jobs,
        _has_bucket(run),
    )
    if chosen.check:
        _warn_about_files(options)
    # Most scripts and recipes do save, so a mere doubt is left to the script's comment if no person is reading.
    is_urgent = slurm.has_checkpoints(run) is False or run.launch.restarts.spare_hosts > 0
    if (warning := slurm.first_node_warning(run, chosen)) and (is_urgent or sys.stderr.isatty()):
        _warn(warning)
    secret_file = _store_secret_arguments(run, Path.cwd())
    print(slurm.batch_script(run, name, sys.executable, Path.cwd(), chosen, secret_file), end="")
    return GOOD


def _has_bucket(run: RunFile) -> bool:
    with contextlib.suppress(ConfigError):  # A variable may be set only in the job.
        folder = Expander(os.environ).path(run.launch.folder, "launch.folder")
        return bool(folder) and is_on_bucket(Path(folder))
    return False


def _store_secret_arguments(run: RunFile, directory: Path | None = None) -> Path | None:
    if not run.secret_arguments:
        return None
    return secret_files.store(secret_arguments.encoded(run.secret_arguments), ".json", directory)


def _print_with_step(step: str, *documents: object) -> int:
    """Print YAML that the user must complete, and say how both there and on the terminal."""
    print(f"{PROGRAM}: {step}", file=sys.stderr)
    print(*(f"# {line}" for line in step.splitlines()), sep="\n")
    return _print_yaml(*documents)


def _warn(message: str) -> None:
    print(f"{PROGRAM}: warning: {message}", file=sys.stderr)


def _warn_about_files(options: argparse.Namespace) -> None:
    """Run the launcher's own checks. The nodes share this directory, but a file may still be added before the job starts."""
    try:
        with contextlib.redirect_stderr(io.StringIO()):  # _load has printed the warnings.
            run = load_for_launch(options.file, [*options.overrides, "--launch.backend=slurm"])
            check(for_launcher(run, os.environ), thorough=False)
    except ConfigError as error:
        _warn(f"the job will fail at its start, unless you fix this: {error}")


def _kubernetes_parser() -> Parser:
    parser = _parser(
        "kubernetes", "Print the Kubernetes manifests of a run, for kubectl apply. The cluster needs JobSet."
    )
    parser.add_argument(
        "--image",
        required=True,
        help="a container image with torch, this package and your code (see configs/Dockerfile)",
    )
    parser.add_argument(
        "--gpu-resource",
        default="",
        help="the GPU resource (default: amd.com/gpu for rccl, an image for ROCm or a ROCm torch, else nvidia.com/gpu)",
    )
    parser.add_argument(
        "--data-claim", default="", help="a ReadWriteMany claim for data and checkpoints, mounted at /data"
    )
    parser.add_argument(
        "--run-claim", default="", help="a ReadWriteMany claim for the run folder (default: the data claim)"
    )
    parser.add_argument(
        "--pod-patch",
        action="append",
        default=[],
        type=Path,
        metavar="FILE",
        help="YAML to merge into the pods, such as configs/kubernetes/rdma.yaml; may be repeated",
    )
    parser.add_argument(
        "--token-secret",
        default="",
        help='a Secret with the key "token" (default: generate one in the manifests)',
    )
    parser.add_argument("--tls-secret", default="", help="a Secret with tls.crt, tls.key and ca.crt")
    parser.add_argument(
        "--lighthouse-replicas",
        type=whole,
        default=1,
        help="the number of Lighthouses; all but one are standbys (default: 1)",
    )
    parser.add_argument(
        "--one-job-set",
        dest="restart_job",  # As in the Helm chart.
        action="store_true",
        help="use one JobSet for all groups, which Kueue admits together",
    )
    parser.add_argument("--queue", default="", help="the Kueue LocalQueue to submit to")
    parser.add_argument(
        "--topology", default="", help="the node label of the domain within which Kueue places each group"
    )
    parser.add_argument(
        "--values", action="store_true", help="print the values for the chart in configs/helm instead"
    )
    return parser


def _gpu_vendor(run: RunFile, image: str) -> str:
    """Guess whose GPUs the pods need: from a named backend, or else from the image's name and this machine's torch."""
    backend = run.fault_tolerance.process_group
    if needs_gpu(backend):
        return "amd" if backend.endswith("rccl") else "nvidia"
    if re.search("(?i)nvcr|nvidia|cuda", image):
        return "nvidia"
    return "amd" if "rocm" in image.lower() or torch_is_for_rocm() else "nvidia"


def _kubernetes(options: argparse.Namespace) -> int:
    run, name = _load(options, "kubernetes")
    _check_for_kubernetes(run, options)
    launch = run.launch
    size = run.launch.cluster.hosts_per_replica
    same = (
        "image",
        "lighthouse_replicas",
        "token_secret",
        "tls_secret",
        "data_claim",
        "run_claim",
        "restart_job",
        "queue",
        "topology",
    )
    vendor = _gpu_vendor(run, options.image)
    layout = run.worker_layout
    values = Values(
        name=name,
        run_file="[launch]\n" if run.path == NO_FILE else toml_file.read_text(run.path),
        arguments=list(run.trainer_arguments),
        secret_arguments=list(run.secret_arguments),
        groups=-(-launch.host_count // size),
        min_groups=groups_to_admit(run),
        max_groups=-(-launch.most_hosts // size) if launch.max_replicas else 0,
        hosts_per_group=size,
        gpus_per_host=layout.gpus_per_group_host,
        gpu_resource=options.gpu_resource or f"{vendor}.com/gpu",
        host_cpus=launch.ranks_per_host + sum(map(layout.slots, layout.beside_groups)),
        host_memory=f"{_host_memory_gib(run)}Gi",
        host_grace_seconds=math.ceil(longest_shutdown_s(run)),
        pod_patches=[_read_patch(path, "pod patch", parse_patch) for path in options.pod_patch],
        worker_pools=[
            {
                "name": pool.name,
                "hosts": pool.hosts,
                "gpus": layout.gpus_per_host(pool),
                "cpus": layout.slots(pool),
                "memory": f"{_memory_gib(layout.slots(pool), layout.gpus_per_host(pool))}Gi",
            }
            for pool in layout.dedicated
        ],
        lighthouse_arguments=quorum_arguments(run),
        token="" if options.values or options.token_secret else secrets.token_hex(32),
        **{key: getattr(options, key) for key in same},
    )
    objects = kubernetes.manifests(values)
    _check_storage(run, values, thorough=not options.no_check)
    if not options.values:
        return _print_yaml(*objects)
    public = values.for_helm()
    if not run.sets_variables:
        return _print_yaml(public)
    # The chart refuses an empty runFile, so nobody can forget the second file.
    private = {key: public[key] for key in ("runFile", "secretArguments")}
    file = secret_files.store(yaml.dump(private, Dumper=_Dumper), ".yaml")
    step = f"launch.env may hold secrets, so a private file has it. End helm's command with: -f {shlex.quote(str(file))}"
    return _print_with_step(step, public | {"runFile": "", "secretArguments": []})


def _host_memory_gib(run: RunFile) -> int:
    """Return the default request of a host: a share for each process, and the catch-up memory that the run file allows."""
    ranks = run.launch.ranks_per_host
    layout = run.worker_layout
    workers = sum(
        _memory_gib(layout.slots(pool), layout.gpus_per_host(pool)) for pool in layout.beside_groups
    )
    catch_up_bytes = ranks * 1e6 * (run.fault_tolerance.catch_up_max_mb or 0)
    return _memory_gib(ranks, run.gpus_per_host) + workers + math.ceil(catch_up_bytes / 2**30)


def _memory_gib(processes: int, gpus: int) -> int:
    return 8 * gpus or 2 * processes


def _read_patch(path: Path, kind: str, parse: Callable[[str, str], Object]) -> Object:
    try:
        return parse(decode(read_bounded(path, MAX_PATCH_BYTES)), f"the {kind} {path}")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"the {kind} {path} cannot be read: {getattr(error, 'strerror', error)}."
        ) from error


def _check_storage(run: RunFile, values: Values, thorough: bool) -> None:
    """Refuse checkpoints that would be deleted with a pod, and warn about other data that would."""
    container = host_pod(values, 0)["spec"]["containers"][0]
    variables = {
        variable["name"]: str(variable["value"])
        for variable in container.get("env", ())
        if {"name", "value"} <= variable.keys()
    }
    fix = f"pass --data-claim and put dump_folder under {DATA}, or mount a shared volume with --pod-patch"
    runs_titan = run.launch.front_end is TORCHTITAN
    folders = output_folders(run, variables | run.launch.env, thorough) if runs_titan else {}
    folders.pop(DUMP_FOLDER, None)  # It is only the default parent of the others.
    for what, folder in folders.items():
        if folder is None:
            _warn(f"cannot tell here where {what} are written: make sure that it is a shared volume.")
        elif (storage := storage_of(values, folder)) == "unknown":
            _warn(
                f"{what} are written to {folder}, on a volume that may belong to one node: a group on another node"
                " cannot read them, unless every node mounts the same shared file system there."
            )
        elif storage == "pod":
            message = (
                f"{what} would be written to {folder} inside a container, and be lost with its pod: {fix}."
            )
            if what == "checkpoints":
                raise ConfigError(message)
            if what == UNFINISHED:
                raise ConfigError(f"{message} To give up all steps at a stop, set checkpointer = false.")
            _warn(message)
    _warn_about_own_files(run, values)
    if not (values.run_claim or values.data_claim):
        _warn(
            "the run folder gets a ReadWriteOnce claim, which stays attached to a dead node and then blocks the next"
            " launcher: pass a ReadWriteMany claim with --data-claim or --run-claim."
        )


def _warn_about_own_files(run: RunFile, values: Values) -> None:
    """Warn about the files of an autosave and of a script, whose paths are not known here."""
    kept = " and ".join(lasting_mounts(values))
    fix = f"only {kept} will be kept" if kept else f"pass --data-claim, and write to {DATA}"
    if run.launch.front_end is not TORCHTITAN and storage_of(values, ".") == "pod":
        _warn(f"the script's working directory is deleted with its pod, also when the run ends: {fix}.")
    autosave = run.fault_tolerance.autosave
    if run.fault_tolerance.names_autosave and "$" not in autosave and storage_of(values, autosave) == "pod":
        _warn(
            f"the autosave would be written to {autosave} inside a container, and be lost with its pod: {fix}."
        )


def _check_for_kubernetes(run: RunFile, options: argparse.Namespace) -> None:
    for key in ("data_claim", "run_claim", "token_secret", "tls_secret", "queue"):
        if (value := getattr(options, key)) and not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", value):
            raise ConfigError(
                f"--{key.replace('_', '-')} is {value!r}, expected lowercase letters, digits, dashes and dots."
            )
    for key in ("gpu_resource", "topology"):
        if (value := getattr(options, key)) and not re.fullmatch(_QUALIFIED_NAME, value):
            raise ConfigError(
                f"--{key.replace('_', '-')} is {value!r}, expected a name such as example.org/name."
            )
    if options.topology and not options.queue:
        raise ConfigError("--topology needs Kueue: name its LocalQueue with --queue.")
    if not options.image.strip():
        raise ConfigError("--image is empty: name an image with torch, this package and your code.")
    if not options.lighthouse_replicas:
        raise ConfigError("--lighthouse-replicas is 0: give 1 or more.")
    if (
        any(vars(run.security).values())
        or run.lighthouse.bind
        or run.lighthouse.store
        or run.fault_tolerance.lighthouse
    ):
        raise ConfigError(
            "[security], lighthouse.bind, lighthouse.store and fault_tolerance.lighthouse are set by the manifests:"
            " remove them from the run file."
        )
    if any(entry.target == "lighthouse" for entry in run.chaos):
        raise ConfigError('[[chaos]] targets "lighthouse", which runs in a separate pod: remove the entry.')


def _skypilot_parser() -> Parser:
    parser = _parser(
        "skypilot", "Print the SkyPilot job group of a run, for sky jobs launch in this directory."
    )
    parser.add_argument(
        "--accelerator", default="", help="the GPU type, such as H100; the count comes from the run file"
    )
    parser.add_argument(
        "--network-tier",
        choices=("standard", "best"),
        help="best asks for the cloud's fast network, such as InfiniBand, and excludes clouds where SkyPilot has none",
    )
    parser.add_argument(
        "--setup",
        help="commands that each node runs first (default: install Python 3.14, torch and the package in this directory)",
    )
    parser.add_argument(
        "--port",
        type=whole,
        default=LAUNCHER_PORT,
        help="the port on which the launcher listens for agents (default: %(default)s)",
    )
    parser.add_argument(
        "--patch",
        action="append",
        default=[],
        type=Path,
        metavar="FILE",
        help=f"YAML to merge into the tasks, under the keys {', '.join(skypilot.PATCH_SECTIONS)}; may be repeated",
    )
    parser.add_argument(
        "--single-task",
        action="store_true",
        help="print one task for all nodes, for sky launch or where job groups are not available",
    )
    return parser


def _skypilot(options: argparse.Namespace) -> int:
    run, name = _load(options, "agents")
    if run.path != NO_FILE and (run.path.is_absolute() or ".." in run.path.parts):
        raise ConfigError(
            f"only this directory is copied to the nodes: move {run.path} into it, and give a relative path."
        )
    if not 0 < options.port <= 65_535:
        raise ConfigError(f"--port is {options.port}: give 1 to 65535.")
    if run.worker_layout.most_gpus and not options.accelerator:
        raise ConfigError("the run uses GPUs: name their type with --accelerator, such as H100.")
    if not re.fullmatch(r"[\w.-]*", options.accelerator):
        raise ConfigError(
            f"--accelerator is {options.accelerator!r}: give only the type, such as H100, because the count comes"
            " from the run file."
        )
    folder = _folder_on_skypilot(run, name, thorough=not options.no_check)
    parse = partial(parse_sections, sections=skypilot.PATCH_SECTIONS)
    chosen = skypilot.SkyPilotOptions(
        name=name,
        printed=secrets.token_hex(3),
        setup=skypilot.default_setup(run, options.accelerator) if options.setup is None else options.setup,
        accelerator=options.accelerator,
        network_tier=options.network_tier,
        port=options.port,
        folder=folder,
        is_folder_shared=folder.startswith(("/", "$")),
        patches=[_read_patch(path, "patch", parse) for path in options.patch],
    )
    documents = (
        [skypilot.single_task(run, chosen)] if options.single_task else skypilot.job_group(run, chosen)
    )
    if options.single_task:
        _warn(
            "in a single task, one lost node ends all groups without a save. sky jobs launch then resumes from the last"
            " checkpoint, and sky launch fails."
        )
    if not chosen.is_folder_shared:
        of_group = (
            " The job group then needs Kubernetes. A recovered launcher restarts all groups, and has forgotten a stop"
            " and the number of retries."
        )
        _warn(
            f"the logs and the verdict are written to {folder}, which goes with its node."
            f"{'' if options.single_task else of_group} Set launch.folder to an absolute path on a bucket or a file"
            " system that all nodes mount."
        )
    if (file := _store_secret_arguments(run)) is None:
        return _print_yaml(*documents)
    variable = secret_arguments.VARIABLE
    step = (
        "launch.env may hold secrets, so a private file has its overrides. Launch the job like this:\n"
        f'  {variable}="$(cat {shlex.quote(str(file))})" sky jobs launch ... --secret {variable}'
    )
    return _print_with_step(step, *documents)


def _folder_on_skypilot(run: RunFile, name: str, thorough: bool) -> str:
    """Return the parent of the run folders, by default beside checkpoints that last. Warn of checkpoints that do not."""
    runs_titan = run.launch.front_end is TORCHTITAN
    folders = output_folders(run, run.launch.env, thorough) if runs_titan else {}
    saves = folders.get("checkpoints") or folders.get(UNFINISHED) or ""
    if saves and "://" not in saves and not os.path.isabs(saves):
        _warn(
            f"checkpoints would be written to {saves} in the working directory, which SkyPilot deletes with the"
            " cluster: put dump_folder on a bucket or a file system that all nodes mount."
        )
    # A dump_folder that does not hold the checkpoints may be on each node's own disk.
    dump_folder = folders.get(DUMP_FOLDER) or ""
    is_shared = os.path.isabs(dump_folder) and Path(saves or dump_folder).is_relative_to(dump_folder)
    return run.launch.folder or (
        escape(os.path.join(dump_folder, "runs")) if is_shared else f"outputs/{name}"
    )


def _examples_parser() -> Parser:
    parser = Parser(
        "examples",
        "Copy the example run files and scripts, the Helm chart and the monitoring configuration.",
    )
    parser.add_argument(
        "folder",
        type=Path,
        nargs="?",
        default=Path(),
        help="the destination (default: the current directory)",
    )
    return parser


def _examples(options: argparse.Namespace) -> int:
    package = Path(__file__).parents[2]
    shipped = package / "shipped"  # setup.py creates it. A checkout has the originals instead.
    places = {
        shipped / name.name if shipped.is_dir() else package.parent / name: options.folder / name
        for name in (Path("configs"), Path("docs/examples"))
    }
    if taken := [str(target) for target in places.values() if strict_paths.exists(target)]:
        raise ConfigError(f"{taken[0]} already exists: choose another folder.")
    needs_checkout = shutil.ignore_patterns("__pycache__", "Dockerfile", "*.def")
    for source, target in places.items():
        shutil.copytree(source, target, ignore=needs_checkout)
    print(
        f"The examples are in {options.folder}. To train TorchTitan there, see: torchft-plus docs quickstart"
    )
    print("Without TorchTitan, try: torchft-plus run configs/plain_pytorch.toml")
    return GOOD


COMMANDS = {
    "slurm": Command("print the SLURM batch script of a run", _slurm_parser, _slurm),
    "kubernetes": Command(
        "print the Kubernetes manifests or Helm values of a run", _kubernetes_parser, _kubernetes
    ),
    "skypilot": Command("print the SkyPilot job group of a run", _skypilot_parser, _skypilot),
    "examples": Command("copy the example run files and scripts", _examples_parser, _examples),
}
