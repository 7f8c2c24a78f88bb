"""Counts what a process does between two of its batches."""

import json
import os
import sys
from collections import Counter

import xxhash
from fake_cuda.control import Fake

_ON_DEVICE = ("host_syncs", "launches", "bytes_to_host", "bytes_to_device")
_HASHES = ("xxh3_64_digest", "xxh3_64_intdigest", "xxh3_128_digest", "xxh3_128_hexdigest")


class Work:
    """On CPUs, it counts the training thread's calls and all threads' hashed bytes. On the fake CUDA, the fake counts."""

    def __init__(self, folder, on_cpu):
        self._file = folder / f"work-{os.getpid()}.jsonl"
        self._fake = None if on_cpu else Fake()
        self._totals = Counter(calls=0, bytes_hashed=0)
        self._noted = Counter()
        for name in _HASHES:
            setattr(xxhash, name, self._counting(getattr(xxhash, name)))
        for name in ("xxh3_64", "xxh3_128"):
            setattr(xxhash, name, self._counting_class(getattr(xxhash, name)))

    def note(self, group, step):
        """Write what was done since the last call."""
        totals = dict(self._totals) if self._fake is None else {name: self._fake[name] for name in _ON_DEVICE}
        done = {name: total - self._noted[name] for name, total in totals.items()}
        self._noted = totals
        with self._file.open("a") as file:
            file.write(json.dumps({"group": group, "step": step, **done}) + "\n")
        if self._fake is None and step:
            sys.setprofile(self._count_call)

    def _count_call(self, frame, event, argument):
        if event in ("call", "c_call"):
            self._totals["calls"] += 1

    def _counting(self, function):
        def counted(data=b"", **named):
            self._totals["bytes_hashed"] += len(data) if isinstance(data, str) else memoryview(data).nbytes
            return function(data, **named)

        return counted

    def _counting_class(self, kind):
        work = self

        class Counted:
            def __init__(self, data=b""):
                self._state = kind()
                self.update = work._counting(self._state.update)
                self.update(data)

            def __getattr__(self, name):
                return getattr(self._state, name)

        return Counted
