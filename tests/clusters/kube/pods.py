"""What is known of each pod, also after its deletion."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

from kube.control_plane import PODS, ControlPlane


class Pods:
    """All pods that the cluster has had."""

    def __init__(self, server: ControlPlane) -> None:
        self.server = server
        self.objects = server.watch(PODS, keep_deleted=True)
        self.logs = server.folder / "pods"
        self._pods: dict[str, Pod] = {}

    def all(self) -> list[Pod]:
        """Return the pods, oldest first."""
        return [self._pods.setdefault(uid, Pod(self, uid)) for uid in self.objects.copy()]

    def keep_logs(self) -> None:
        """Link the containers' logs into ``logs``, because a kubelet deletes them with their pod. Call this often."""
        # A folder may vanish during the search. The next call finds the rest.
        with contextlib.suppress(FileNotFoundError):
            for log in self.server.folder.glob("node*/log/pods/*/*/*.log"):
                container = log.parent
                kept = self.logs / container.parent.name / f"{container.name}.{log.name}"
                if not kept.exists():
                    kept.parent.mkdir(parents=True, exist_ok=True)
                    kept.hardlink_to(log)


class Pod:
    """A view of one pod, which always shows its latest state. Its first container is its main one."""

    def __init__(self, pods: Pods, uid: str) -> None:
        self.uid = uid
        self._pods = pods
        self.name: str = self._object["metadata"]["name"]
        self._container: str = self._object["spec"]["containers"][0]["name"]

    def __repr__(self) -> str:
        return f"<{self.name} on {self.node}: {self._status.get('state')}>"

    @property
    def _object(self) -> Any:
        return self._pods.objects[self.uid]

    @property
    def _status(self) -> Any:
        statuses = self._object["status"].get("containerStatuses", ())
        return next((one for one in statuses if one["name"] == self._container), {})

    @property
    def node(self) -> str | None:
        return self._object["spec"].get("nodeName")

    @property
    def exists(self) -> bool:
        return not self._object.get("isDeleted")

    @property
    def is_being_deleted(self) -> bool:
        return "deletionTimestamp" in self._object["metadata"]

    @property
    def holds_resources(self) -> bool:
        """Whether the pod occupies a node, or waits for one."""
        return self.exists and self._object["status"]["phase"] not in ("Succeeded", "Failed")

    @property
    def is_running(self) -> bool:
        return self.exists and "running" in self._status.get("state", {})

    @property
    def is_ready(self) -> bool:
        return self.is_running and self._status["ready"] and not self.is_being_deleted

    @property
    def exit_status(self) -> int | None:
        return self._status.get("state", {}).get("terminated", {}).get("exitCode")

    @property
    def log(self) -> str:
        """The output of the main container, as ``kubectl logs`` has shown it."""
        files = sorted(self._pods.logs.glob(f"*_{self.uid}/{self._container}.*.log"))
        lines = [line for file in files for line in file.read_text(errors="replace").split("\n")]
        # The runtime begins each line with a time, a stream and a flag.
        return "\n".join(line.split(" ", 3)[-1] for line in lines)

    def execute(self, *command: str) -> str:
        return self._pods.server.client("kubectl", "exec", self.name, "-c", self._container, "--", *command)

    def kill(self) -> None:
        """Send SIGKILL to the processes of the main container."""
        container = self._status["containerID"].rpartition("/")[2]
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if f"/pod{self.uid}/{container}" in (process / "cgroup").read_text():
                    os.kill(int(process.name), signal.SIGKILL)
