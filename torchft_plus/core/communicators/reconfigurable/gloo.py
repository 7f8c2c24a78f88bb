"""The backend ``torch_gloo``. torch's gloo has no abort in this mode either, so only the way to connect differs."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

from torch.distributed import PrefixStore, ProcessGroupGloo

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.gloo import GlooBackend, gloo_options
from torchft_plus.core.communicators.reconfigurable.handles import UUID, connect, require_reconfigure

prepare = require_reconfigure


class TorchGlooBackend(GlooBackend):
    """Creates gloo communicators with torch's ``reconfigure``."""

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """See ``GlooBackend``. Its store is the part in which torch publishes the members' addresses."""
        return super().create(replace(spec, store=PrefixStore(f"reconfigure/{UUID}", spec.store)))

    def connect(self, spec: CommunicatorSpec, host: str) -> Any:
        store: Any = spec.store
        options = gloo_options(spec, host)
        options.enable_reconfigure = True
        group: Any = ProcessGroupGloo(store.underlying_store, spec.rank, spec.world_size, options)
        connect(group, spec)
        group.set_timeout(timedelta(milliseconds=spec.timeout_ms))
        return group


def make(name: str) -> TorchGlooBackend:
    """See ``BackendRow``."""
    prepare(name)
    return TorchGlooBackend()
