"""``slurm``, ``kubernetes``, ``skypilot`` and ``examples``: the commands that write files for somebody else to start."""

from __future__ import annotations

import argparse
import re
import secrets
import shutil
import sys
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import yaml

from lighthouse.common.command_line import GOOD, Parser, whole
from lighthouse.tools import Command
from torchft_plus.commands.running import file_parser
from torchft_plus.config import ConfigError, RunFile, read_document, toml_file
from torchft_plus.launch.check import check_for_elsewhere
from torchft_plus.launch.lighthouse_keeper import quorum_arguments
from torchft_plus.launch.run import load_for_launch
from torchft_plus.render import LAUNCHER_PORT, kubernetes, skypilot, slurm

_SETUP = 'pip install torch==2.14.1 && pip install ".[titan]"'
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
    parser.add_argument("--name", default="", help="of the run (default: that of the file)")
    parser.add_argument(
        "--no-check",
        action="store_true",
        help="do not check TorchTitan's tables, as when the model's code is not here",
    )
    return parser


def _load(options: argparse.Namespace, backend: str) -> tuple[RunFile, str]:
    """The run file as the backend will read it, and the run's name."""
    as_read = load_for_launch(options.file, [*options.overrides, f"--launch.backend={backend}"])
    run = replace(as_read, trainer_arguments=as_read.trainer_arguments[:-2])
    overridden = any(word.startswith("--launch.") for word in run.trainer_arguments)
    if not overridden and "launch" not in read_document(run.path):
        raise ConfigError(f"{run.path} has no [launch] table: it says how many replica groups to start.")
    name = options.name or re.sub("[^a-z0-9]+", "-", options.file.stem.lower()).strip("-")
    if not re.fullmatch(rf"(?=[a-z]){_LABEL}", name) or len(name) > kubernetes.MAX_NAME_CHARS:
        raise ConfigError(
            f"the run's name {name!r} is not a letter and up to {kubernetes.MAX_NAME_CHARS - 1} small letters, digits or"
            " dashes: give another by --name."
        )
    if not options.no_check:
        check_for_elsewhere(as_read)
    return run, name


def _slurm_parser() -> Parser:
    parser = _parser(
        "slurm", "Print the batch script of a run, for sbatch. Its paths are those of this directory."
    )
    parser.add_argument(
        "--minutes", type=whole, default=240, help="the time limit of each job (default: 240)"
    )
    parser.add_argument(
        "--warning-s", type=whole, default=300, help="stop so long before it, to save (default: 300)"
    )
    parser.add_argument(
        "--links", type=whole, default=1, help="submit the next job at the limit, up to so many in all"
    )
    for name, what in (("hosts", "salloc for the hosts"), ("launcher", "sbatch for the launcher")):
        text = f"an option of {what}, as in --for-{name}=--partition=gpu; may be repeated"
        parser.add_argument(f"--for-{name}", action="append", default=[], metavar="OPTION", help=text)
    return parser


def _slurm(options: argparse.Namespace) -> int:
    run, name = _load(options, "slurm")
    if not options.minutes or not options.links:
        raise ConfigError(f"--{'links' if options.minutes else 'minutes'} is 0: give 1 or more.")
    if not 0 < options.warning_s < 60 * options.minutes or options.warning_s > 65_535:
        raise ConfigError(f"--warning-s is {options.warning_s}: give 1 to 65535, and less than --minutes.")
    if options.links > 1 and run.launch.runs_titan and not slurm.saves(run):
        raise ConfigError(
            "--links needs a checkpoint for the next job to go on from: set checkpoint.enable = true."
        )
    for option in (*options.for_hosts, *options.for_launcher):
        if not option.startswith("-") or not option.isprintable():
            raise ConfigError(
                f"{option!r} is no option of SLURM: write it as in --for-hosts=--partition=gpu."
            )
    chosen = slurm.SlurmOptions(
        options.minutes, options.warning_s, options.links, options.for_hosts, options.for_launcher
    )
    print(slurm.batch_script(run, name, sys.executable, Path.cwd(), chosen), end="")
    return GOOD


def _kubernetes_parser() -> Parser:
    parser = _parser(
        "kubernetes", "Print the manifests of a run, for kubectl apply. The cluster needs JobSet."
    )
    parser.add_argument(
        "--image", required=True, help="with torch, this package and your code (configs/Dockerfile)"
    )
    parser.add_argument(
        "--gpu-resource", default="", help="default: amd.com/gpu for rccl, and else nvidia.com/gpu"
    )
    parser.add_argument("--data-claim", default="", help="a PersistentVolumeClaim, mounted at /data")
    parser.add_argument(
        "--token-secret", default="", help='a Secret with the key "token" (default: a new one is printed)'
    )
    parser.add_argument("--tls-secret", default="", help="a Secret with tls.crt, tls.key and ca.crt")
    parser.add_argument(
        "--lighthouse-replicas", type=whole, default=1, help="all but one stand by (default: 1)"
    )
    parser.add_argument(
        "--restart-job", action="store_true", help="one JobSet for all; needs its feature gate RestartJob"
    )
    parser.add_argument("--queue", default="", help="Kueue's LocalQueue")
    parser.add_argument(
        "--topology", default="", help="the node label within which Kueue is to place a group"
    )
    parser.add_argument(
        "--values", action="store_true", help="print the values for the chart in configs/helm instead"
    )
    return parser


def _kubernetes(options: argparse.Namespace) -> int:
    run, name = _load(options, "kubernetes")
    _check_for_kubernetes(run, options)
    launch, size = run.launch, run.launch.cluster.hosts_per_replica
    same = (
        "image",
        "lighthouse_replicas",
        "token_secret",
        "tls_secret",
        "data_claim",
        "restart_job",
        "queue",
        "topology",
    )
    vendor = "amd" if run.fault_tolerance.process_group == "rccl" else "nvidia"
    values = kubernetes.Values(
        name=name,
        run_file=toml_file.read_text(run.path),
        arguments=list(run.trainer_arguments),
        groups=-(-launch.host_count // size),
        hosts_per_group=size,
        gpus_per_host=run.gpus_per_host,
        gpu_resource=options.gpu_resource or f"{vendor}.com/gpu",
        lighthouse_arguments=quorum_arguments(run),
        token="" if options.values or options.token_secret else secrets.token_hex(32),
        **{key: getattr(options, key) for key in same},
    )
    if not options.values:
        return _print_yaml(*kubernetes.manifests(values))
    camel = {
        re.sub("_(.)", lambda found: found[1].upper(), key): value for key, value in asdict(values).items()
    }
    return _print_yaml({key: value for key, value in camel.items() if key != "name"})


def _check_for_kubernetes(run: RunFile, options: argparse.Namespace) -> None:
    for key in ("data_claim", "token_secret", "tls_secret", "queue"):
        if (value := getattr(options, key)) and not re.fullmatch(rf"{_LABEL}(\.{_LABEL})*", value):
            raise ConfigError(
                f"--{key.replace('_', '-')} is {value!r}, expected small letters, digits, dashes and dots."
            )
    for key in ("gpu_resource", "topology"):
        if (value := getattr(options, key)) and not re.fullmatch(_QUALIFIED_NAME, value):
            raise ConfigError(
                f"--{key.replace('_', '-')} is {value!r}, expected a name such as example.org/name."
            )
    if options.topology and not options.queue:
        raise ConfigError("--topology is read by Kueue only: name its LocalQueue by --queue.")
    if not options.lighthouse_replicas or not options.image.strip():
        raise ConfigError("--image is empty, or --lighthouse-replicas is 0: a run needs both.")
    if options.restart_job and run.launch.host_count > 1_024 * run.launch.cluster.hosts_per_replica:
        raise ConfigError("--restart-job allows 1,024 groups at most: leave it out.")
    if (
        any(vars(run.security).values())
        or run.lighthouse.bind
        or run.lighthouse.store
        or run.fault_tolerance.lighthouse
    ):
        raise ConfigError(
            "[security], lighthouse.bind, lighthouse.store and fault_tolerance.lighthouse are the manifests' to set:"
            " remove them from the run file."
        )
    if any(entry.target == "lighthouse" for entry in run.chaos):
        raise ConfigError('[[chaos]] strikes "lighthouse", which is a pod of its own here: remove the entry.')


def _skypilot_parser() -> Parser:
    parser = _parser(
        "skypilot", "Print the task of a run, for sky launch or sky jobs launch in this directory."
    )
    parser.add_argument("--accelerator", default="", help="such as H100; their number follows from the file")
    parser.add_argument("--setup", default=_SETUP, help=f"installs what is needed (default: {_SETUP})")
    parser.add_argument(
        "--port", type=whole, default=LAUNCHER_PORT, help="of the launcher (default: %(default)s)"
    )
    return parser


def _skypilot(options: argparse.Namespace) -> int:
    run, name = _load(options, "agents")
    if run.path.is_absolute() or ".." in run.path.parts:
        raise ConfigError(f"only this directory is copied to the nodes: name {run.path} by a path within it.")
    if not 0 < options.port <= 65_535:
        raise ConfigError(f"--port is {options.port}: give 1 to 65535.")
    if run.uses_gpus and not options.accelerator:
        raise ConfigError("the run uses GPUs: say which by --accelerator, such as H100.")
    if not re.fullmatch(r"[\w.-]*", options.accelerator):
        raise ConfigError(
            f"--accelerator is {options.accelerator!r}: give its name only, such as H100, since the number follows"
            " from the file."
        )
    return _print_yaml(skypilot.task(run, name, options.setup, options.accelerator, options.port))


def _examples_parser() -> Parser:
    parser = Parser(
        "examples",
        "Copy the run files, the Helm chart, the monitoring and the example scripts of this package.",
    )
    parser.add_argument("folder", type=Path, nargs="?", default=Path(), help="where to (default: here)")
    return parser


def _examples(options: argparse.Namespace) -> int:
    shipped = Path(__file__).parents[1] / "shipped"
    places = {
        shipped / "configs": options.folder / "configs",
        shipped / "examples": options.folder / "docs" / "examples",
    }
    if taken := [str(target) for target in places.values() if target.exists()]:
        raise ConfigError(f"{taken[0]} is there already: name another folder.")
    for source, target in places.items():
        shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))
    print(f"Now, in {options.folder}: torchft-plus run configs/plain_pytorch.toml")
    return GOOD


COMMANDS = {
    "slurm": Command("print the batch script of a run", _slurm_parser, _slurm),
    "kubernetes": Command(
        "print its manifests, or the values for the Helm chart", _kubernetes_parser, _kubernetes
    ),
    "skypilot": Command("print its SkyPilot task", _skypilot_parser, _skypilot),
    "examples": Command("copy the example run files and scripts", _examples_parser, _examples),
}
