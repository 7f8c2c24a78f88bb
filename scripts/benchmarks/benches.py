"""The table of benches. To add one, add a folder and a row here."""

from __future__ import annotations

import importlib
import importlib.util
from dataclasses import dataclass
from typing import Any

from benchmarks.harness.bench import Bench, Result


@dataclass(frozen=True, slots=True)
class Listing:
    """A bench, and how ``scripts/bench all`` runs it."""

    name: str
    deadline_min: int
    """The timeout: several times the bench's duration on two idle cores."""
    quick: str
    """The arguments for ``--quick``: they cover every code path, but give no useful figures."""
    full: str = ""
    by_default: bool = True
    """Whether it runs when no bench is named."""
    torchft: bool = True
    """Whether it also measures torchft."""

    @property
    def folder(self) -> str:
        """The name of its package."""
        return self.name.replace("-", "_")

    @property
    def bench(self) -> Bench:
        """Its ``bench`` module."""
        return importlib.import_module(f"benchmarks.{self.folder}.bench")

    @property
    def purpose(self) -> str:
        """What it measures, in one sentence."""
        return self.bench.__doc__.splitlines()[0].partition(": ")[2]

    def of_page(self, function: str, result: Result) -> Any:
        """Call ``lines`` or ``draw`` of its ``page`` module on a result; None if there is no such function."""
        module = f"benchmarks.{self.folder}.page"
        page = importlib.util.find_spec(module) and importlib.import_module(module)
        return getattr(page, function)(result) if hasattr(page, function) else None


_LISTINGS = (
    Listing("kills", 45, "--groups 2 --kills 1 --kill-every 15 --step-seconds 1 --restart-seconds 2"),
    Listing("dead-nic", 30, "--groups 3 --seconds 150 --step-seconds 1", by_default=False),
    Listing("recovery", 45, "--kills 1"),
    Listing(
        "goodput",
        90,
        "--quick --scenarios lighthouse --rows torchft_plus 'launcher, standby' 'torchft tuned' checkpoint-restart",
    ),
    Listing("restart", 45, "--kills 1", by_default=False, torchft=False),
    Listing("overhead", 20, "--rounds 2"),
    Listing("titan", 20, "--rounds 2 --steps 1 --seq-len 32", torchft=False),
    Listing("frameworks", 20, "--rounds 2 --width 32", by_default=False, torchft=False),
    Listing("state", 40, "--sizes-mb 16 64 --repeats 2 --joins 1 --faults 1 --fault-mb 64 --stopped-s 1"),
    Listing("fetch", 10, "--repeats 1 --layers 2 --tensors 100", torchft=False),
    Listing("windows", 20, "--kills 1", full="--kills 5"),
    Listing("saving", 10, "--rounds 1 --step-ms 100 --state-mb 1", torchft=False),
    Listing("lighthouse", 45, "--groups 16 128 --rest 1 --rounds 5 --losses 5", full="--losses 50"),
    Listing("votes", 30, "--groups 2 12", by_default=False, torchft=False),
    Listing("absence", 20, "--rounds 1 --position 200", torchft=False),
    Listing("batch", 10, "--steps 5", by_default=False, torchft=False),
    Listing("traffic", 20, "--ranks 2 --steps 2", by_default=False, torchft=False),
    Listing("exact", 10, "--steps 1 --rows 8", by_default=False, torchft=False),
    Listing("spikes", 10, "--steps 1", by_default=False, torchft=False),
    Listing("hang", 10, "--steps 12 --hangs 'with the GIL held'", by_default=False, torchft=False),
    Listing("weights", 15, "--size-mb 16 --rounds 1 --transfers 2 --step-ms 50", torchft=False),
    Listing("straggler", 15, "--rounds 1 --calm-steps 20"),
    Listing("rig", 20, "--kills 1", by_default=False, torchft=False),
    Listing("gpu", 10, "--quick --parts 1b-2 download packing", by_default=False, torchft=False),
    Listing("real-size", 20, "--models 8b", by_default=False, torchft=False),
    Listing("compression", 10, "--rounds 2 --sizes 2 --width 64 --layers 1", torchft=False),
    Listing(
        "experiment",
        30,
        "--groups 2 --steps 24 --sync-every 4 --steps-per-fault 6",
        by_default=False,
        torchft=False,
    ),
    Listing("convergence", 60, "--quick", by_default=False, torchft=False),
    Listing("cartpole", 30, "--runs killed", by_default=False, torchft=False),
)
BENCHES = {listing.name: listing for listing in _LISTINGS}
"""In page order."""
