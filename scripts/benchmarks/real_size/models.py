"""The real configurations that ``bench real-size`` models, and the rates that it assumes. Sizes are per rank."""

from __future__ import annotations

from dataclasses import dataclass

LAYERS, WIDTH = 16, 256
GRADIENT_BYTES = 4 * LAYERS * WIDTH**2
"""Of the scale model. Its state, with AdamW, is three times as large."""
FIXED_BYTES = {
    "PIECE_BYTES": 64 << 10,
    "RING_BUFFER_BYTES": 64 << 10,
    "_ACCELERATOR_BATCH_BYTES": 1 << 20,
    "_ROUND_BYTES": 4 << 20,
}
"""The library's constants, at a 64th of their size. Smaller ones would make Python the bottleneck."""
GROUPS = "abcd"
MICRO_BATCHES = 3
"""Of each group. While one is away the busiest computes one more, among four groups as among 16."""
BUILD_S = 2.0
CATCH_UP_GB = 64
DOWNLOAD_GB_S = 2.4
NEW_PAGES_GB_S = 1.4
FAKE_GB_S = {"pin": 3.5, "pageable": 10, "to_host": 50, "to_device": 50, "network": 45}
RATES = [
    ["pinning new host memory", f"{FAKE_GB_S['pin']} GB/s", "2.8 to 4.5 in rapidsai/dask-cuda#106 and ikawrakow/ik_llama.cpp#1517"],
    ["download over HTTP", f"{DOWNLOAD_GB_S} GB/s a rank", "bench state"],
    ["copies into new host memory", f"{NEW_PAGES_GB_S} GB/s a thread", "bench state, for one thread; assumed to hold for four"],
    ["copies with pageable memory", f"{FAKE_GB_S['pageable']} GB/s", "assumed"],
    ["copies with pinned memory", f"{FAKE_GB_S['to_host']} GB/s", "assumed"],
    ["network", f"{FAKE_GB_S['network']} GB/s a rank", "assumed"],
    ["building a communicator", f"{BUILD_S:g} s", "assumed; RCCL may take much longer"],
    ["computing a step", "8B: 1.2 s; 70B: 10 s", "torchtitan's H100 benchmarks at 8,192 tokens a GPU, also for MI300X"],
    ["free device memory beyond a tenth of the GPU", "8B: 22 GB; 70B: 7 GB on H100, none on MI300X", "assumed"],
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class Model:
    """A real configuration. Its scale model has ``GRADIENT_BYTES`` of gradients and runs ``speed`` times as fast."""

    title: str
    groups: int
    gradient_gb: float
    step_s: float
    room_gb: float
    speed: float

    def scaled_bytes(self, gb: float) -> int:
        return round(gb / self.gradient_gb * GRADIENT_BYTES)

    def scaled_rate(self, gb_s: float) -> int:
        return self.scaled_bytes(gb_s * self.speed)

    @property
    def download_s(self) -> float:
        """The time of one download of the real state."""
        return 3 * self.gradient_gb / DOWNLOAD_GB_S


MODELS = {
    "8b": Model("8B, 16 groups of 8 H100", 16, 4.0, 1.2, 22, 1),
    "70b": Model("70B, 4 groups of 32 H100", 4, 8.8, 10, 7, 5),
    "70b-node": Model("70B, 16 groups of 8 MI300X", 16, 35.3, 10, 0, 5),
}
