"""Times the moves of bytes: the state's download beside plain TCP, and the packing of gradients."""

from __future__ import annotations

from contextlib import ExitStack

from benchmarks.gpu.bed import OURS, TORCHFT, Bed, tail
from benchmarks.harness.bench import Result
from benchmarks.harness.children import ChildFailed, Worker
from benchmarks.harness.report import progress

TCP = "tcp"


def _answer(worker: Worker, bed: Bed) -> Result:
    try:
        return worker.receive(min(120, bed.left_s))
    except ChildFailed as error:
        raise ChildFailed(f"{error}\n{tail(worker.log)}") from None


def download(bed: Bed) -> Result:
    """Return each way's rates in GB/s. The first includes what a process does only once, as a restarted group must."""
    size_mb = 64 if bed.options.quick else 6144
    repeats = {TCP: 3, OURS: 3} | ({TORCHFT: 1} if bed.has_torchft else {})
    rates: dict[str, list[float]] = {}
    with ExitStack() as stack:
        pairs = {
            way: [
                bed.worker(stack, f"download-{way}-{role}", ["download_worker", way, role, str(size_mb)], {})
                for role in ("donor", "joiner")
            ]
            for way in repeats
        }
        for way in (TCP, OURS):
            for worker in pairs[way]:
                _answer(worker, bed)
        for way, (donor, joiner) in pairs.items():
            try:
                rates[way] = _transfer(bed, donor, joiner, repeats[way], is_ready=way != TORCHFT)
            except ChildFailed as error:
                if way != TORCHFT:
                    raise
                progress(error)
            else:
                progress(f"download, {way}: {cell(rates, way)}")
    return rates


def _transfer(bed: Bed, donor: Worker, joiner: Worker, repeats: int, is_ready: bool) -> list[float]:
    for worker in () if is_ready else (donor, joiner):
        _answer(worker, bed)
    rates = []
    for step in range(1, repeats + 1):
        donor.send(step=step)
        joiner.send(step=step, address=_answer(donor, bed)["address"])
        rates.append(_answer(joiner, bed)["gb_per_s"])
    return rates


def cell(rates: Result, way: str) -> str:
    """Return a way's rates, each with its ratio to the best of plain TCP."""
    return "; ".join(f"{rate:.2f} GB/s, {rate / max(rates[TCP]):.2f} x" for rate in rates[way])


def packing(bed: Bed) -> Result:
    with ExitStack() as stack:
        words = ["packing_worker", "quick" if bed.options.quick else "full"]
        result = _answer(bed.worker(stack, "packing", words, {}), bed)
    for model, times in result.items():
        progress("{}: packing {packing_ms:.2f} ms, write-back {write_back_ms:.2f} ms".format(model, **times))
    return result
