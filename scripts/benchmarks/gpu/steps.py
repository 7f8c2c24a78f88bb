"""Times a lone group's step beside the stock job's and torchft's, and profiles it.

The jobs of a case are on the GPU together, and take turns in blocks of steps. So a change of the GPU's clock affects all alike.
"""

from __future__ import annotations

import gzip
import random
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.gpu.bed import OURS, STOCK, TORCHFT, Bed, tail
from benchmarks.gpu.jobs import Job, is_titan_02, write_run_file
from benchmarks.harness.bench import Result
from benchmarks.harness.children import ChildFailed, Worker
from benchmarks.harness.report import progress
from torchft_plus.core.device.environment import VISIBLE

ONE_B = Job("1B", tokens=8192, is_compiled=True)
"""A rank's share of Llama 3 8B over eight GPUs."""
_WARM_UP_STEPS = 5
_PROFILED_STEPS = 3
_BLOCK_MS = 1200
_ANSWER_S = 150


@dataclass(frozen=True, slots=True)
class Case:
    title: str
    job: Job | None = None
    """None for a script, whose framework is the case's name."""


CASES = {
    "1b-2": Case("TorchTitan 1B, 2 micro-batches", replace(ONE_B, micro_batches=2)),
    "1b-1": Case("TorchTitan 1B, 1 micro-batch", ONE_B),
    "1b-6": Case("TorchTitan 1B, 6 micro-batches", replace(ONE_B, micro_batches=6)),
    "200m": Case("TorchTitan 200M, 2 micro-batches", replace(ONE_B, flavor="200M", micro_batches=2)),
    "2000-tensors": Case("TorchTitan, 2,000 tensors", replace(ONE_B, flavor="2000_tensors", tokens=4096)),
    "loop": Case("GPT-2, plain loop"),
    "trainer": Case("GPT-2, Trainer"),
    "lightning": Case("GPT-2, Lightning"),
}


def sized(job: Job, bed: Bed) -> Job:
    """Return ``job``, or with ``--quick`` a tiny one that needs no compiler."""
    if bed.options.quick:
        return replace(job, flavor="debugmodel", tokens=16, dtype="float32", is_compiled=False)
    return job


class Contest(ExitStack):
    """The jobs of one case. They begin to import at once, and use the GPU only in ``measure``."""

    def __init__(self, bed: Bed, name: str) -> None:
        super().__init__()
        self._bed = bed
        self._name = name
        self._job = CASES[name].job and sized(CASES[name].job, bed)
        torchft_runs_it = is_titan_02() if self._job else name == "loop"
        systems = [STOCK, OURS, *([TORCHFT] if bed.has_torchft and torchft_runs_it else [])]
        self._workers = {system: self._start(system) for system in systems}
        self._failure: ChildFailed | None = None

    def await_imports(self) -> None:
        """Wait until the jobs are idle. ``measure`` reports a failure."""
        try:
            self._answers(list(self._workers))
        except ChildFailed as error:
            self._failure = error

    def measure(self) -> Result:
        """Return each system's times. Raises ChildFailed."""
        if self._failure is not None:
            raise self._failure
        sizes = self._ask(list(self._workers))[STOCK]
        self._ask(list(self._workers), steps=_WARM_UP_STEPS, is_cold=True)
        step_ms = self._ask([STOCK], steps=1)[STOCK]["step_ms"]
        steps = 2 if self._bed.options.quick else max(2, round(_BLOCK_MS / step_ms))
        blocks = self._alternate(steps)
        result = sizes | {"steps": steps, "block_ms": blocks, "profiles": {}}
        result["step_ms"] = {system: fmean(times) for system, times in blocks.items()}
        progress(
            f"{CASES[self._name].title}:", *(f"{system} {cell}" for system, cell in cells(result).items())
        )
        if self._name in self._bed.options.profile:
            result["profiles"] = self._profiles()
        return result

    def _start(self, system: str) -> Worker:
        name = f"{self._name}-{system}"
        variables = self._bed.only_rank()
        if system != STOCK:
            variables |= self._bed.lighthouse(self, name, system)
        elif self._job is None:  # With a rank's variables, the frameworks would add DDP to the stock job.
            variables = {key: value for key, value in variables.items() if key in VISIBLE}
        variables["TORCHINDUCTOR_COMPILE_THREADS"] = "4"  # Three jobs compile at once.
        folder = self._bed.folder / name
        if self._job is None:
            size = "quick" if self._bed.options.quick else "full"
            words = ["script_worker", system, self._name, size, str(folder)]
        else:
            words = ["titan_worker", system, str(write_run_file(folder, self._keys(system, folder)))]
        return self._bed.worker(self, name, words, variables)

    def _keys(self, system: str, folder: Path) -> dict[str, Any]:
        bed = self._bed
        keys = self._job.keys(folder, bed.assets)
        if bed.options.quick:
            keys["model.flavor"] = "tiny"
        if bed.options.loader_workers:
            keys["training.dataloader.num_workers"] = bed.options.loader_workers
            keys["training.dataloader.prefetch_factor"] = 8
        if system == OURS:
            keys |= {"fault_tolerance.enable": True, "fault_tolerance.group_size": 1}
            if bed.options.batch == "elastic":
                keys["fault_tolerance.batch"] = "elastic"
        if system == TORCHFT:
            keys |= bed.torchft_keys(0, 1)
        return keys

    def _alternate(self, steps: int) -> dict[str, list[float]]:
        blocks: dict[str, list[float]] = {system: [] for system in self._workers}
        chance = random.Random(0)
        for _ in range(self._bed.options.rounds):
            for system in chance.sample(list(self._workers), len(self._workers)):
                for answer in self._ask([system], steps=steps).values():
                    blocks[system].append(answer["step_ms"])
                    self._check_work(system, answer["forwards"])
        return {system: blocks[system] for system in self._workers}

    def _check_work(self, system: str, forwards: float) -> None:
        """Only our job is checked, because the stock job may replay CUDA graphs, which call no hook."""
        expected = self._job.micro_batches if self._job else 1
        if system == OURS and forwards != expected:
            raise ChildFailed(f"{self._name}: our step had {forwards:g} forward passes, and not {expected}")

    def _profiles(self) -> Result:
        """This comes last, because the profiler leaves a process slower."""
        profiles = {}
        options = self._bed.options
        for system in (STOCK, OURS):
            file = self._bed.folder / f"{self._name}-{system}.trace.json"
            answer = self._ask([system], steps=_PROFILED_STEPS, trace=str(file), with_host=options.traces)
            if options.traces:
                options.out.mkdir(parents=True, exist_ok=True)
                (options.out / f"{file.name}.gz").write_bytes(gzip.compress(file.read_bytes(), 3))
            if (profile := answer[system]["profile"]) is None:
                progress(f"  {system}: the profiler has not seen the GPU")
                continue
            profiles[system] = profile
            progress(
                "  {}: idle {idle_ms:.1f} ms, {waits:.1f} waits, {kernels:.0f} kernels".format(
                    system, **profile
                )
            )
            for length_ms, before, after in profile["longest_gaps"][: 6 if system == OURS else 2]:
                progress(f"    gap of {length_ms:.2f} ms after {before[:50]}, before {after[:50]}")
        return profiles

    def _ask(self, systems: list[str], **command: Any) -> dict[str, Any]:
        for system in systems:
            self._workers[system].send(**command)
        return self._answers(systems)

    def _answers(self, systems: list[str]) -> dict[str, Any]:
        """If torchft fails, the others go on without it."""
        answers = {}
        for system in systems:
            worker = self._workers[system]
            try:
                answers[system] = worker.receive(min(_ANSWER_S, self._bed.left_s))
            except ChildFailed as error:
                progress(f"{error}\n{tail(worker.log)}")
                if system != TORCHFT:
                    raise
                self._workers.pop(system).process.kill()
        return answers


def cells(result: Result) -> dict[str, str]:
    """Return each system's step, and its ratio to the stock job's with the range of the rounds."""
    texts = {}
    for system, step_ms in result["step_ms"].items():
        texts[system] = f"{step_ms:.1f} ms"
        if system != STOCK:
            pairs = zip(result["block_ms"][system], result["block_ms"][STOCK], strict=True)
            ratios = [own / stock for own, stock in pairs]
            texts[system] += (
                f", {step_ms / result['step_ms'][STOCK]:.3f} x [{min(ratios):.3f}..{max(ratios):.3f}]"
            )
    return texts
