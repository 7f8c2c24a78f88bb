"""``bench batch``: the step time of a constant batch with a group down, with a hot spare, and with an audit."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from statistics import median

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.report import counted
from benchmarks.harness.stage import Stage

GROUPS, MICROBATCHES, AUDIT_EVERY = 4, 12, 5
MICRO_BATCH_S = 0.1


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--steps", 30, f"steps before the kill, and again after it; a multiple of {AUDIT_EVERY}")


def measure(options: Namespace) -> Result:
    return {
        "rows": [_kill_one(options, spares) for spares in counted((0, 1), "row")],
        "steps": [_kill_one(options, 0, MICROBATCHES // GROUPS)],
    }


def _kill_one(options: Namespace, spares: int, accumulate: int = 0) -> Result:
    """With ``accumulate``, the loop is ``loader.steps()`` with one virtual group for each group, and else ``ConstantBatch``."""
    with Stage(options, f"spares-{spares}-{accumulate}") as stage:
        _, address = stage.lighthouse(1, GROUPS + spares)
        workers = [stage.worker(f"replica_{index}", "batch.worker") for index in range(GROUPS + spares)]
        batch = (
            {"virtual_groups": GROUPS, "accumulate": accumulate} if accumulate else {"shards": MICROBATCHES}
        )
        batch |= {"active_groups": GROUPS, "audit_every": AUDIT_EVERY}
        for index, worker in enumerate(workers):
            worker.send(
                lighthouse=address, replica_id=f"replica_{index}", compute_s=MICRO_BATCH_S, batch=batch
            )
        calm = [workers[0].receive() for _ in range(options.steps)]
        workers[1].process.kill()
        after = [workers[0].receive() for _ in range(options.steps)]
    normal_s = median(line["seconds"] for line in calm)
    return {
        "hot spares": spares,
        "normal s": normal_s,
        "audited step": median(line["seconds"] for line in calm[AUDIT_EVERY - 1 :: AUDIT_EVERY]) / normal_s,
        "step of the kill": after[0]["seconds"] / normal_s,
        "steps after it": median(line["seconds"] for line in after) / normal_s,
        "short steps": sum(line["micro_batches"] != MICROBATCHES for line in calm + after),
    }


def tables(result: Result) -> list[Table]:
    titles = {"rows": "ConstantBatch", "steps": f"loader.steps() with accumulate={MICROBATCHES // GROUPS}"}
    return [
        table_of(
            f"{title}: step times, as multiples of a normal step",
            [{name: round(value, 3) for name, value in row.items()} for row in result[key]],
        )
        for key, title in titles.items()
        if key in result
    ]


def failures(result: Result) -> list[str]:
    """Every step has the whole batch."""
    rows = result["rows"] + result.get("steps", [])
    return [f"{row['short steps']} steps were short" for row in rows if row["short steps"]]


NOTES = [
    f"{GROUPS} groups share {MICROBATCHES} micro-batches. A sleep of {MICRO_BATCH_S} s in each simulates the device."
]
