"""Makes the loaders of all virtual groups use one result of ``load_dataset`` in the text datasets of torchtitan 0.2 and 0.3."""

from __future__ import annotations

import copy
import importlib
from collections.abc import Callable
from functools import partial
from typing import Any

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.training.sources import opened_once


def with_shared_sources(build: Callable[..., Any], /, **named: Any) -> Any:
    """Return the dataloader of ``build(**named)``."""
    module: Any = importlib.import_module("torchtitan.hf_datasets.text_datasets")
    with replaced(module, load_dataset=partial(_load_once, module.load_dataset)):
        return build(**named)


def _load_once(load_dataset: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
    load = partial(load_dataset, *arguments, **named)
    dataset = opened_once((arguments, named), load)
    try:
        return copy.deepcopy(dataset)  # A stream holds its position. Arrow's tables are not copied.
    except Exception:  # noqa: BLE001 - Its options may hold any object.
        return load()
