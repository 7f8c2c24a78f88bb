"""The paths under which releases up to 0.5.0 pickled the classes that a script is handed. See ``lighthouse.migrations.pickles``."""

from __future__ import annotations

from lighthouse.common.messages import Head
from lighthouse.migrations.pickles import StoredPaths

_OUTCOME = "torchft_plus.core.manager.training.outcome"
_STEP_RESULTS = {"StepOutcome": _OUTCOME, "StepPlan": _OUTCOME}
_SAMPLER = {"DistributedSampler": "torchft_plus.scripting.loaders.sampler"}
_MODE = {"WorldSizeMode": "torchft_plus.scripting.torchft_api.manager"}

STORED_PATHS: StoredPaths = {
    "torchft_plus.data.sampler": _SAMPLER,
    "torchft_plus.launch": {},
    "torchft_plus.launch.verdict": {"Verdict": "torchft_plus.core.launch.verdict"},
    "torchft_plus.manager.outcome": _STEP_RESULTS,
    "torchft_plus.manager.torchft_names": _MODE,
    "torchft_plus.manager.training": {},
    "torchft_plus.manager.training.outcome": _STEP_RESULTS,
    "torchft_plus.torchft_api": {},
    "torchft_plus.torchft_api.data": _SAMPLER,
    # An averaged model that was saved whole contains one.
    "torchft_plus.torchft_api.ddp": {"DetachedCopy": "torchft_plus.scripting.torchft_api.ddp"},
    "torchft_plus.torchft_api.manager": _MODE,
    "torchft_plus.weights.manifest": {"Version": "torchft_plus.core.weights.manifest"},
}

SAFE_GLOBALS = [(Head, "lighthouse.messages.Head")]
"""``torch.load(weights_only=True)`` allows classes by path, so a script that allows ``Head`` misses that of 5e2441e."""
