"""What the groups of a bench train."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Workload:
    """A model of linear layers on synthetic data. The defaults are a small one, with steps of about 40 ms."""

    widths: tuple[int, ...] = (256, 512, 256, 64)
    batch: int = 32
    adam: bool = False
    """AdamW instead of SGD: a joining group fetches three times as much."""
    device_time_s: float = 0.03
    """Emulates the accelerator's share of a step, so that three groups fit on two cores."""
    digest_every: int = 1
    """Steps between parameter checksum reports."""

    @property
    def parameters(self) -> int:
        """The parameter count."""
        pairs = zip(self.widths, self.widths[1:], strict=False)
        return sum(fan_in * fan_out + fan_out for fan_in, fan_out in pairs)

    @property
    def state_bytes(self) -> int:
        """Parameters plus optimizer."""
        return 4 * self.parameters * (3 if self.adam else 1)
