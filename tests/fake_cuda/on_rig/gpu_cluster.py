"""A cluster of ``gpu_trainer``."""

from __future__ import annotations

import json
from pathlib import Path

from cluster import Cluster, until

WATCH_S = 5
IMPATIENT_TORCH = {
    "TORCH_NCCL_ENABLE_MONITORING": "1",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "1",
    "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "3",
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100",
    "TORCH_NCCL_COORD_CHECK_MILSEC": "100",
}
"""torch's monitor, switched on and 160 times as fast as its 480 s: ``WATCH_S`` are 13 of its minutes."""


class GpuCluster(Cluster):
    def __init__(
        self,
        folder: Path,
        variables: dict[str, str] | None = None,
        script: str = "gpu_trainer.py",
        **options: object,
    ) -> None:
        super().__init__(folder, script=Path(__file__).with_name(script), **{"timeout_ms": 18_000} | options)
        self._variables = variables or {}

    def environment(self, **more: str) -> dict[str, str]:
        return super().environment(**more) | self._variables

    def order(self, groups: str, settings: dict[str, int]) -> None:
        """Return once each group's last rank has taken the orders at the start of a step. Groups are named by one
        letter.

        Several groups take them in the same step.
        """
        step = self.step(groups[0]) + 10 if len(groups) > 1 else 0
        paths = [self.events_folder / f"{group}.{len(self.processes[group]) - 1}.orders" for group in groups]
        for path in paths:
            path.with_suffix(".new").write_text(json.dumps([step, settings]))
            path.with_suffix(".new").rename(path)
        until(lambda: not any(map(Path.exists, paths)), 60, f"{groups} took no orders", self)

    def has_met_fault(self, group: str, point: str) -> bool:
        return any(f"planted at {point}." in log.read_text() for log in self.folder.glob(f"{group}.*.log"))

    def is_alive(self, group: str) -> bool:
        return all(process.poll() is None for process in self.processes[group])

    def counters(self, group: str, rank: int = 0) -> dict[str, int]:
        return self.events(group, "fake", rank)[-1]

    def assert_clean(self, groups: list[str]) -> None:
        """They are alive, use only their own GPU, broke no library rule and saw no wrong average."""
        for log in self.folder.glob("*.log"):
            assert not any(
                sign in log.read_text() for sign in ("VIOLATION", "WRONG", "Terminating the process")
            ), log
        for group in groups:
            assert self.is_alive(group), group
            for rank in range(len(self.processes[group])):
                counters = self.counters(group, rank)
                assert counters["contexts"] == 1 << counters["gpu"], "stray context"
