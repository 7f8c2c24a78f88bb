"""Registers that behave like Kubernetes Leases, and count their calls."""

from __future__ import annotations

import threading

from lighthouse.common.web_api import ApiError


class MemoryKeyValueStore:
    def __init__(self) -> None:
        self.values: dict[str, tuple[str, str]] = {}
        self.reads = 0
        self.writes = 0
        self.is_down = False
        self._lock = threading.Lock()

    def get(self, key: str) -> tuple[str, str]:
        if self.is_down:
            raise ApiError("the API server is down")
        self.reads += 1
        return self.values.get(key, ("", ""))

    def put(self, key: str, value: str, version: str) -> bool:
        if self.is_down:
            raise ApiError("the API server is down")
        with self._lock:
            self.writes += 1
            current = self.values.get(key, ("", ""))
            if current[1] == version and current[0] != value:  # An unchanged object keeps its version.
                self.values[key] = (value, str(self.writes))
            return current[1] == version
