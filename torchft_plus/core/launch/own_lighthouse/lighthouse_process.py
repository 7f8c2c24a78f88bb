"""The Lighthouse of a run: started first, restarted with the same port and store when it dies.

It does without its default store in the run folder if that fails, unless it may get a rival, which only the store would stop.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Mapping
from pathlib import Path

import lighthouse
from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.buckets import is_on_bucket
from lighthouse.common.event_schema import StoreState
from lighthouse.history.event import Event
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.cluster import ClusterOptions
from torchft_plus.core.config.variables import OF_LIGHTHOUSE
from torchft_plus.core.launch.cluster.incarnations import describe_exit
from torchft_plus.core.launch.host.ports import PortPicker
from torchft_plus.core.launch.host.process import ChildProcess

_FIRST_BACKOFF_S = 0.05
_LONGEST_BACKOFF_S = 5.0
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def local_host(bind: str) -> str:
    """Return the host at which this machine's processes reach a Lighthouse that listens at ``bind``."""
    host = parse_address(bind)[0]
    return _WILDCARDS.get(host, host)


def quorum_arguments(run: RunFile) -> list[str]:
    """Return the Lighthouse flags that follow from the run file, wherever the Lighthouse runs."""
    table = run.lighthouse
    fault_tolerance = run.fault_tolerance
    return [
        f"--min-replicas={table.min_replicas or fault_tolerance.min_replica_size}",
        f"--expected-replicas={run.launch.replicas}",
        f"--join-timeout-ms={table.join_timeout_ms}",
        f"--restart-timeout-ms={table.restart_timeout_ms}",
        f"--timeout-ms={fault_tolerance.timeout_ms}",
        f"--outage-limit-ms={fault_tolerance.outage_limit_ms}",
    ]


def _may_get_rival(cluster: ClusterOptions) -> bool:
    """Return whether another launcher may adopt the run, and start its Lighthouse, while this one is alive."""
    # Within one SLURM job the launchers follow one another on one node, and each Lighthouse dies with its launcher.
    is_within_job = "slurm_job" in cluster.traits.keys and not cluster.slurm_job
    return cluster.adopt and not is_within_job


class LighthouseProcess:
    """Owns the Lighthouse process.

    Training continues without a Lighthouse, so a dead one is restarted for as long as the run lasts. The delay doubles
    until it listens again.

    Args:
        run: the run file.
        folder: the run folder, for its store, log and events.
        environment: the launcher's environment.
    """

    def __init__(self, run: RunFile, folder: Path, environment: Mapping[str, str]) -> None:
        self._table = run.lighthouse
        self._arguments = quorum_arguments(run)
        self._folder = folder
        # A bucket would give a successor an outdated store, if SQLite works there at all.
        default_store = "memory" if is_on_bucket(folder) else str(folder / "lighthouse.sqlite")
        self._store = run.lighthouse.store or default_store
        self._is_store_optional = not (run.lighthouse.store or _may_get_rival(run.launch.cluster))
        # The launcher has resolved these variables into ``run``, or has decided that they do not apply.
        inherited = {name: value for name, value in environment.items() if name not in OF_LIGHTHOUSE.values()}
        self._environment = inherited | {"TORCHFT_PLUS_EVENTS": str(folder / "events")}
        # Another process could take a kernel-assigned port between a death and the restart.
        host, port = parse_address(
            run.lighthouse.bind or ("127.0.0.1:0" if run.launch.is_local else "0.0.0.0:0")
        )
        self._bind = join_address(host, port or PortPicker().pick())
        # "-m" searches the current folder first, where the user may have a module of the same name.
        self._in_checkout = Path("lighthouse").resolve() == Path(lighthouse.__file__).resolve().parent
        self._child: ChildProcess | None = None
        self._restart_at: float | None = None
        self._delay_s = _FIRST_BACKOFF_S
        self.address = ""
        """host:port for the launcher's host, once it listens."""
        self.listens_at = ""
        """The address for other hosts. A wildcard stands for the launcher's host."""
        self.trouble = ""
        """Why it can form no quorum: the cause of its death until it listens again, or its silent store."""

    @property
    def descriptors(self) -> list[int]:
        """The Lighthouse's pidfd, which is readable once the process has exited."""
        return [self._child.pidfd] if self._child is not None and not self._child.reaped else []

    @property
    def has_store(self) -> bool:
        """Whether a restart keeps what the Lighthouse knows."""
        return self._store != "memory"

    def start(self) -> int:
        """Start the Lighthouse, and return its process id."""
        self._restart_at = None
        log = self._folder / "logs" / "lighthouse.log"
        self._child = ChildProcess(self.command(), self._environment, log)
        return self._child.pid

    def command(self) -> list[str]:
        """Return the Lighthouse's command line."""
        page = ["--http-bind", self._table.http_bind] if self._table.http_bind else []
        return [
            sys.executable,
            *([] if self._in_checkout else ["-P"]),
            "-m",
            "lighthouse",
            "--bind",
            self._bind,
            "--store",
            self._store,
            *(["--optional-store"] if self._is_store_optional else []),
            *page,
            *self._arguments,
        ]

    def feed(self, event: Event) -> None:
        """Receive an event from the Lighthouse's log. ``listening`` means that it is up."""
        if event.kind == "store":
            state = event.text("state")
            self.trouble = f"its store {self._store} does not answer" if state == StoreState.SILENT else ""
            if state == StoreState.DROPPED:
                # With an outdated store, a group that has been evicted since could pass for the newest.
                self._store = "memory"
        if event.kind != "listening":
            return
        self.trouble = ""
        self.address = join_address(local_host(self._bind), parse_address(self._bind)[1])
        self.listens_at = self._bind
        self._delay_s = _FIRST_BACKOFF_S

    def poll(self, now_s: float) -> int | None:
        """Restart the Lighthouse if that is due. If it has just exited, return its status (negative for a signal)."""
        if self._restart_at is not None and now_s >= self._restart_at:
            self.start()
        if self._child is None or self._restart_at is not None or not self._child.reap():
            return None
        self._restart_at = now_s + self._delay_s
        self._delay_s = min(2 * self._delay_s, _LONGEST_BACKOFF_S)
        status = self._child.exit_status()
        assert status is not None
        self.trouble = describe_exit(status, "".join(self.last_lines(1)) if status else "")
        return status

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the Lighthouse."""
        if self._child is not None:
            self._child.signal(number)

    def reap(self) -> bool:
        """Reap the process if it has exited. Returns whether it is gone."""
        return self._child is None or self._child.reap()

    def last_lines(self, count: int = 5) -> list[str]:
        """Return the last lines of the Lighthouse's log."""
        return self._child.last_lines(count) if self._child is not None else []
