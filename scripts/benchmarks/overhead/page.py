"""The summary rows of ``bench overhead`` for docs/benchmarks.md."""

from __future__ import annotations

from benchmarks.harness.bench import Result
from benchmarks.harness.summary import NOT_MEASURED, Cell, Figure, Line, find


def lines(result: Result) -> list[Line]:
    def cell(workload: str, mode: str, key: str) -> Cell:
        row = find(result.get("rows", []), workload=workload, mode=mode)
        return Figure(*(row[key][f"median{end}"] for end in ("", "_low", "_high"))) if row else NOT_MEASURED

    modes = {"here": "torchft_plus", "torchft": "torchft async", "plain": "plain"}
    return [
        Line(
            "Step time without failures, relative to DDP",
            **{who: cell("mlp", mode, "ratio") for who, mode in modes.items()},
        ),
        Line(
            "Step that reduces 16 floats, ms",
            **{who: cell("calls", mode, "step_ms") for who, mode in modes.items()},
        ),
        *(
            Line(
                f"CPU time of a step with {count:,} tensors, relative to DDP",
                **{who: cell(f"tensors{count}", mode, "cpu_ratio") for who, mode in modes.items()},
            )
            for count in (300, 2000)
            if find(result.get("rows", []), workload=f"tensors{count}")
        ),
    ]
