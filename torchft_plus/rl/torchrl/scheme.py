"""Lets a TorchRL collector follow the weights that learners publish."""

from __future__ import annotations

from typing import Any, NoReturn

from torchrl.collectors import Collector
from torchrl.weight_update import WeightSyncScheme

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.process import deadlines
from torchft_plus.core.weights.manifest import Version
from torchft_plus.core.weights.reader import WeightReader
from torchft_plus.rl.torchrl.moments import policy_tensors


class CommittedWeights(WeightSyncScheme):
    """A weight-sync scheme that pulls committed versions with a ``WeightReader``. It has no sending side.

    The collector's constructor waits for the first version, and ``collector.receive_weights()`` loads a newer one if
    there is any. Learners publish with ``manager.publish(name, policy_tensors(policy))``.

    Example::

        collector = Collector(env, policy, frames_per_batch=512, weight_recv_schemes={"policy": CommittedWeights()})

    Args:
        name: The name under which the weights are published.
        first_wait_s: How long the collector's constructor waits before it raises ``TimeoutError``.
        options: Further arguments of ``WeightReader``.
    """

    def __init__(
        self, name: str = "policy", *, first_wait_s: float = deadlines.WEIGHTS_NEEDED_S, **options: Any
    ) -> None:
        require(Feature.TORCHRL_WEIGHTS)
        super().__init__()
        self.reader: WeightReader | None = None
        self._name = name
        self._first_wait_s = first_wait_s
        self._options = options

    @property
    def version(self) -> Version | None:
        """The version that the collector's policy holds."""
        return None if self.reader is None else self.reader.version

    def receive(self, timeout: float | None = None) -> None:
        """Load a newer version, if one is published within ``timeout`` seconds. By default, do not wait."""
        if self.reader is None:
            raise RuntimeError(
                "this scheme has no collector yet: pass it in Collector(weight_recv_schemes=...)"
            )
        self.reader.update(wait_s=timeout or 0.0)

    def shutdown(self) -> None:
        """Close the reader."""
        if self.reader is not None:
            self.reader.close()
        super().shutdown()

    def create_transport(self, **kwargs: Any) -> NoReturn:
        """Raise TypeError, because nothing is sent to a reader."""
        raise TypeError(
            "CommittedWeights only receives: pass it in a Collector's weight_recv_schemes, not in weight_sync_schemes"
        )

    def _init_on_sender_impl(self, *args: Any, **kwargs: Any) -> NoReturn:
        self.create_transport()

    def _init_on_receiver_impl(self, model_id: str, context: Any = None, **kwargs: Any) -> None:
        if not isinstance(context, Collector):
            raise TypeError(
                f"CommittedWeights cannot update a {type(context).__name__}: use one Collector in each worker process"
            )
        self.model_id = model_id
        self.context = context

    def _setup_connection_and_weights_on_receiver_impl(self, *, worker_idx: int | None = None) -> None:
        model: Any = self.model
        self.reader = WeightReader(self._name, policy_tensors(model), **self._options)
        if self.reader.update(wait_s=self._first_wait_s) is None:
            self.reader.close()
            raise TimeoutError(
                f"no learner published {self._name!r} within {self._first_wait_s:g} s: call manager.publish in the "
                "learners, or raise first_wait_s"
            )
