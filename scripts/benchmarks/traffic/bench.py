"""``bench traffic``: the bytes between groups of replicated ranks, as a multiple of one gradient's all-reduce."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.stage import Stage

GROUPS, TARGET = 2, 1.05
DEADLINE_S = 300.0
RATIO = "over one gradient"


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--ranks", 4, "ranks in a group")
    option(parser, "--steps", 5, "measured steps")


def measure(options: Namespace) -> Result:
    from torch.distributed import TCPStore  # Importing torch at the top would slow the start of every bench.

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    places = [(group, rank) for group in range(GROUPS) for rank in range(options.ranks)]
    rows: list[Result] = []
    with Stage(options, "traffic") as stage:
        _, address = stage.lighthouse(GROUPS, GROUPS)
        workers = [stage.worker(f"replica_{group}.{rank}", "traffic.worker") for group, rank in places]
        setup = {"lighthouse": address, "port": store.port, "ranks": options.ranks, "steps": options.steps}
        for layout in ("declared", "detected"):
            for (group, rank), worker in zip(places, workers, strict=True):
                worker.send(layout=layout, group=group, rank=rank, **setup)
            answers = [worker.receive(DEADLINE_S) for worker in workers]
            received = sum(one["received_bytes"] for one in answers) / GROUPS / options.steps
            ratio = received / answers[0]["gradient_bytes"]
            rows.append(
                {"layout": layout, "bytes per group and step": round(received), RATIO: round(ratio, 3)}
            )
    return {"rows": rows, "ranks": options.ranks}


def tables(result: Result) -> list[Table]:
    return [table_of(f"{GROUPS} groups of {result['ranks']} ranks", result["rows"])]


def failures(result: Result) -> list[str]:
    """A group whose ranks are declared as replicas sends its gradient once."""
    ratio = result["rows"][0][RATIO]
    return [f"a declared group received {ratio} gradients in a step"] if ratio > TARGET else []


NOTES = [
    "The kernel counts the bytes that a group's ranks receive from the other group (TCP_INFO), including gloo's headers. "
    "An all-reduce between two members receives one gradient.",
]
