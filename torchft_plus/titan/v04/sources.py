"""Makes the loaders of all virtual groups use one instance of each stock source. A custom source may depend on the rank."""

from __future__ import annotations

import copy
import dataclasses
import operator
from typing import Any

from torchtitan.components.data.dataset import SingleDatasetConfig
from torchtitan.components.data.sources import (
    HuggingFaceRandomAccessSource,
    HuggingFaceStreamingSource,
    IndexedJsonlSource,
)

from torchft_plus.titan.fields import init_values
from torchft_plus.titan.training.sources import opened_once


def _opening_once(stock: Any) -> type:
    def build(config: Any) -> Any:
        values = init_values(config)
        arguments = {name: copy.copy(value) for name, value in values.items()}
        return opened_once((stock, arguments), stock(**values).build)

    return type("Config", (stock,), {"build": build})


_SHARED: dict[type, type] = {
    source.Config: _opening_once(source.Config)
    for source in (IndexedJsonlSource, HuggingFaceRandomAccessSource, HuggingFaceStreamingSource)
}


def with_shared_sources(config: Any) -> Any:
    """Return a dataloader's config, or a part of it, with the stock sources replaced. Only their parents are copied."""
    kind: Any = type(config)
    if kind is SingleDatasetConfig:
        shared = _SHARED.get(config.source.__class__)
        return dataclasses.replace(config, source=shared(**init_values(config.source))) if shared else config
    if kind in (list, tuple):
        items = list(map(with_shared_sources, config))
        return config if all(map(operator.is_, items, config)) else kind(items)
    if not dataclasses.is_dataclass(kind):
        return config
    result = config
    for name, part in init_values(config).items():
        if (changed := with_shared_sources(part)) is not part:
            result = copy.copy(result)
            object.__setattr__(result, name, changed)  # It may be frozen.
    return result
