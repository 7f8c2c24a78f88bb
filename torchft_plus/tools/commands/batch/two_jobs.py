"""The batch job of a run in two jobs: it requests the groups' nodes, runs the launcher, and gives the nodes back."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence

from lighthouse.common import strict_paths
from lighthouse.common.command_line import BAD_USE, FAILED, GOOD
from lighthouse.common.exit_status import TRY_AGAIN
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.slurm_commands import STEP_OPTIONS, without_job
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.tools.commands.batch import decisions
from torchft_plus.tools.commands.batch.decisions import Job, Next
from torchft_plus.tools.commands.batch.hosts_job import HostsJob
from torchft_plus.tools.commands.batch.launches import Launches, common_parser, export_start, say

_QUERY_EVERY_S = 10.0


class _BatchJob:
    def __init__(
        self, options: argparse.Namespace, restarts: int, request: Sequence[str], run: Sequence[str]
    ) -> None:
        self._options = options
        self._restarts = restarts
        self._request = request
        self._own_node = os.environ.get("SLURMD_NODENAME", "")
        self._launches = Launches(options, run)
        self._hosts = HostsJob(options.name, options.job, options.grace_s)
        self._began_s = time.monotonic()
        self._query_at_s = 0.0
        self._known: Job | None = None
        """The hosts job at the last query that succeeded."""
        self._refusal = ""
        self._waits_for = ""
        """SLURM's last reason for keeping the hosts job in the queue."""
        self._status: int | None = None
        """The exit status of the launch that the next job continues."""
        self._sequel = Next.END
        self._reason = ""
        """Why this job has ended without a launch."""

    def run(self) -> int:
        """Return the job's exit status."""
        try:
            status = self._conduct()
        except ConfigError as error:
            status = self._fail(str(error))
        is_continued = self._sequel is not Next.END
        self._launches.alert(status if self._status is None else self._status, is_continued, self._reason)
        if self._sequel is Next.REQUEUE:  # This ends the job, so it follows the alert.
            try:
                self._hosts.insist("scontrol", "requeue", self._options.job)
            except ConfigError as error:
                self._launches.alert(self._fail(str(error)), False, str(error))
                return FAILED
        return status

    def _fail(self, reason: str) -> int:
        say(reason)
        self._reason = reason
        return FAILED

    def _conduct(self) -> int:
        """Launch the run, and return the job's exit status. Raises ConfigError."""
        job = self._hosts.find()
        if job is not None and (status := self._verdict(job)) is not None:
            self._hosts.release()  # The batch job was requeued after its launcher had ended.
            if status < 128 and status != TRY_AGAIN:
                return status
            job = None
        if job is None and (status := self._launches.check([sys.executable])):
            return status
        while True:
            if job is None or not job.keeps_nodes:
                if self._allocate() or self._launches.signal:
                    return self._end_without_nodes()
                if (job := self._hosts.find()) is None:
                    raise ConfigError(
                        f"squeue does not list the granted job {self._hosts.name}: check --for-hosts."
                    )
            status = self._train(job)
            # SLURM has given up this node, and the nodes of the groups now belong to the later start.
            if self._hosts.has_later_start(self._restarts):
                say("SLURM has started this job again, so its earlier start ends.")
                return decisions.TERMINATED
            job = self._hosts.find()
            has_lost_nodes = job is None or not job.keeps_nodes
            if job is not None and self._verdict(job) is None:
                self._hosts.drain(job)
            self._hosts.release()
            is_preempted = self._hosts.is_batch_job_preempted()
            match decisions.after_launch(status, self._launches.signal, has_lost_nodes, is_preempted):
                case Next.REQUEST_NODES:
                    say("the groups' nodes have been taken away, and are requested again.")
                    self._launches.alert(status, continues=True)
                case Next.REQUEUE:
                    self._sequel = Next.REQUEUE
                    return status
                case Next.RETRY if self._launches.take_retry():
                    self._sequel = Next.REQUEUE
                    return status
                case Next.CHAIN if variables := self._launches.next_link():
                    self._status = status
                    return self._submit(variables | {"TORCHFT_PLUS_WAITS": "0"})
                case _:
                    return status

    def _verdict(self, job: Job) -> int | None:
        """Return the exit status of the run on these nodes, if it has ended."""
        with contextlib.suppress(OSError, ValueError, KeyError):
            return json.loads((self._launches.folder / job.id / "summary.json").read_bytes())["exit_code"]
        return None

    def _allocate(self) -> int:
        self._hosts.release()
        self._query_at_s = time.monotonic() + _QUERY_EVERY_S / 5
        # With --exclude, SLURM itself refuses most requests that need the launcher's node.
        own = ["--no-shell", f"--exclude={self._own_node}"]
        return self._launches.call(
            ["salloc", *own, *self._request, f"--job-name={self._hosts.name}"], self._watch_request
        )

    def _is_query_due(self) -> bool:
        return time.monotonic() >= self._query_at_s

    def _watch_request(self) -> None:
        if self._is_query_due():
            with contextlib.suppress(ConfigError):
                self._judge_request()
            self._query_at_s = time.monotonic() + 3 * _QUERY_EVERY_S
        if self._refusal:
            self._launches.stop_child(signal.SIGTERM)

    def _judge_request(self) -> None:
        job = self._hosts.find(patiently=False)
        if job is None or job.state != "PENDING" or self._refusal:
            return
        self._refusal = self._hosts.why_never(job, self._own_node)
        if not self._refusal and job.reason != self._waits_for:
            self._waits_for = job.reason
            say(decisions.why_waiting(job))

    def _end_without_nodes(self) -> int:
        self._hosts.release()
        if self._launches.signal == signal.SIGTERM:
            return decisions.TERMINATED
        if self._refusal:
            return self._fail(f"{self._refusal}.")
        if not self._launches.signal:
            return self._fail(
                "SLURM has not granted the groups' nodes: see its message above, and check --for-hosts. If they would"
                f" include the launcher's node {self._own_node}, {decisions.ONE_JOB_ADVICE}."
            )
        waits = int(os.environ.get("TORCHFT_PLUS_WAITS", "0")) + 1
        if waits >= decisions.MAX_WAITS:
            return self._fail(
                f"{waits} jobs in a row reached their time limit while they waited for nodes: request fewer nodes, or"
                f" {decisions.ONE_JOB_ADVICE}."
            )
        waited_s = time.monotonic() - self._began_s
        longer = decisions.longer_limit(waited_s, self._options.warning_s, self._options.minutes)
        say(
            f"this job reached its time limit while it waited for nodes, and submits itself again with {longer}."
        )
        self._status = decisions.OUT_OF_TIME
        self._reason = "its job has reached the time limit while it waited for nodes"
        return self._submit({"TORCHFT_PLUS_WAITS": str(waits), "TORCHFT_PLUS_LONGER": longer})

    def _train(self, job: Job) -> int:
        self._known = job
        self._query_at_s = 0.0
        self._hosts.guard(job)
        if status := self._check_on_host(job):
            return status
        return self._launches.train(job.id, self._watch_hosts, f"--launch.slurm_job={job.id}")

    def _check_on_host(self, job: Job) -> int:
        """Check the run where its trainer is installed, unless the groups are training already."""
        if not self._options.check or strict_paths.exists(self._launches.folder / job.id):
            return GOOD
        cluster = for_launcher(self._launches.load(), os.environ).launch.cluster
        if not cluster.host_python:
            return GOOD
        python = ["srun", f"--jobid={job.id}", *STEP_OPTIONS, *cluster.srun_options, cluster.host_python]
        status = self._launches.check(python, "--launch.host_python=")
        return status if status == BAD_USE else GOOD  # Any other failure may be that of one node.

    def _watch_hosts(self) -> None:
        if self._is_query_due():
            with contextlib.suppress(ConfigError):
                self._known = self._hosts.find(patiently=False)
            self._query_at_s = time.monotonic() + _QUERY_EVERY_S
        if number := decisions.stop_signal(self._known, time.time(), self._options.warning_s):
            self._launches.stop_child(number)
        if self._known is not None and self._known.keeps_nodes:
            self._hosts.keep_guarded(self._known, is_ending=self._launches.signal == signal.SIGTERM)

    def _submit(self, variables: Mapping[str, str]) -> int:
        os.environ.update(variables)
        sbatch = ("sbatch", "--export=ALL", f"--dependency=afterany:{self._options.job}")
        if self._options.job_name:
            sbatch = (*sbatch, f"--job-name={self._options.job_name}")
        if longer := os.environ.get("TORCHFT_PLUS_LONGER"):
            with contextlib.suppress(ConfigError):  # The cluster may refuse a longer time limit.
                say(self._hosts.ask(*sbatch, *longer.split(), self._options.script))
                self._sequel = Next.CHAIN
                return GOOD
        os.environ["TORCHFT_PLUS_LONGER"] = ""
        say(self._hosts.ask(*sbatch, self._options.script))
        self._sequel = Next.CHAIN
        return GOOD


def main(words: list[str]) -> int:
    """Take ``OPTION ... -- SALLOC_OPTION ... -- RUN_FILE OVERRIDE ...``, and return the exit status."""
    parser = common_parser()
    for flag in ("--name", "--job", "--script"):
        parser.add_argument(flag, required=True)
    for flag in ("--minutes", "--warning-s", "--grace-s"):
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--job-name", default="", help="the batch job's name, which its successor keeps")
    first = words.index("--")
    second = words.index("--", first + 1)
    options = parser.parse_args(words[:first])
    restarts = int(os.environ.get("SLURM_RESTART_COUNT") or 0)
    export_start(decisions.Start(options.job, restarts))
    for name in os.environ.keys() - without_job(os.environ).keys():
        del os.environ[name]
    try:
        return _BatchJob(options, restarts, words[first + 1 : second], words[second + 1 :]).run()
    except ConfigError as error:
        say(str(error))
        return FAILED


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
