"""A user's shell, for the commands that ``guide_commands.py`` reads from the guides."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from cluster_run import ClusterRun

CLUSTERS = "docs/clusters/README.md"
SLURM = "docs/clusters/slurm.md"
HOSTS = "docs/clusters/hosts.md"
_ASSIGNMENT = re.compile(r"(?:export )?(\w+)=")


class Shell:
    """Runs commands in the run's directory, where ``my_run.toml`` is the run's file.

    Each command gets a bash of its own, with the variables that the earlier ones have set.

    Args:
        run: supplies the directory, and by default the environment.
        login: the command prefix that makes a process the user's.
        environment: replaces the run's. This Python's programs are added to its PATH.
    """

    def __init__(
        self, run: ClusterRun, login: Sequence[str] = (), environment: Mapping[str, str] | None = None
    ) -> None:
        self._run = run
        self._directory = run.directory
        self._login = login
        self._environment = dict(environment or run.environment)
        # The login may set a PATH of its own.
        programs = shlex.quote(str(Path(sys.executable).parent))
        self._setup = ["set -e -o pipefail", f'export PATH={programs}:"$PATH"']
        (run.directory / "my_run.toml").symlink_to("run.toml")

    def define(self, line: str) -> None:
        """Run a line before each later command."""
        self._setup.append(line)

    def value(self, variable: str) -> str:
        return self.do(f'echo "${variable}"')

    def do(self, command: str, answer: str = "") -> str:
        """Run a command, which must succeed, and return its standard output. ``answer`` is its input."""
        assignment = _ASSIGNMENT.match(command)
        script = f"{command}\ndeclare -p {assignment[1]}" if assignment else command
        done = subprocess.run(
            **self._arguments(script), input=answer, capture_output=True, text=True, timeout=1200
        )
        assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
        if assignment:
            self.define(done.stdout)
        return done.stdout.strip()

    def start(self, name: str, command: str, answer: str = "") -> subprocess.Popen[bytes]:
        """Start a command, whose output goes to the file ``NAME.out``."""
        with (self._directory / f"{name}.out").open("wb") as output:
            process = subprocess.Popen(
                **self._arguments(command),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        self._run.processes.append(process)
        with process.stdin:
            process.stdin.write(answer.encode())
        return process

    def watch(self, command: str, pattern: str, timeout_s: float = 600) -> re.Match[str]:
        """Run a command such as ``tail -F`` until its output has the pattern, and then press Ctrl-C."""
        process = self.start("watched", command)

        def search() -> re.Match[str] | None:
            return re.search(pattern, (self._directory / "watched.out").read_text(errors="replace"))

        try:
            self._run.until(lambda: search() or process.poll() is not None, pattern, timeout_s)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGINT)
        found = search()
        assert found, f"{command} has ended without printing {pattern}"
        return found

    def arguments_of(self, command: str) -> list[list[str]]:
        """Return the arguments with which a command calls ``torchft-plus``, so that a test can fork those calls."""
        output = self.do(f'torchft-plus() {{ echo "${{*@Q}}"; }}\n{command}\nwait')
        return sorted(map(shlex.split, output.splitlines()))

    def _arguments(self, command: str) -> dict[str, object]:
        script = "\n".join([*self._setup, command])
        return {
            "args": [*self._login, "bash", "-c", script],
            "cwd": self._directory,
            "env": self._environment,
        }
