"""Checks that an untested torchtitan has what the 0.4 adapter uses, so that a mismatch is reported by name at once.

Importing this module does not import torchtitan. The check compares names and signatures, not behavior.
"""

from __future__ import annotations

import ast
import importlib
import inspect
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torchft_plus.config.strict_table import ConfigError

CALLS = {
    "train:main": "",
    "train:ConfigLoader.load": "",
    "trainer:Trainer.train_step": "data_iterator",
    "trainer:Trainer.microbatch_generator": "data_iterable",
    "trainer:Trainer.should_continue_training": "",
    "trainer:Trainer.close": "",
    "trainer:Trainer.engine_cls": "config",
    "training_engine:ForwardBackwardResult": "loss loss_metrics",
    "training_engine:TrainingEngine.initialize": "",
    "training_engine:TrainingEngine.forward_backward": (
        "microbatch_groups global_loss_token_counts global_routing_token_counts"
    ),
    "training_engine:TrainingEngine.optim_step": "",
    "training_engine:TrainingEngine.load_checkpoint": "",
    "training_engine:TrainingEngine.save_checkpoint": "last_step",
    "training_engine:TrainingEngine.state_dict": "",
    "training_engine:TrainingEngine.load_state_dict": "state_dict",
    "components.optim:Optim.zero_grad": "",
    "components.optim:EMA.step": "current_step",
    "components.optim:EMA._maybe_wait_pending": "",
    "components.optim.optim:GradientClipper.clip_grad_norm_": "",
    "components.data:GrainDataLoader": "dp_world_size dp_rank",
    "components.data.loader:BaseDataLoader.close": "",
    "components.data.sources:pickle": "",
    "components.checkpointer:BaseCheckpointManager.load": "step",
    "components.checkpointer:BaseCheckpointManager.save": "curr_step last_step",
    "components.checkpointer:BaseCheckpointManager.maybe_wait_for_staging": "",
    "components.checkpointer:BaseCheckpointManager._is_valid_checkpoint": "",
    "components.checkpointer:BaseCheckpointManager._should_save": "curr_step last_step",
    "components.checkpointer:BaseCheckpointManager._create_checkpoint_id": "step",
    "components.validator:BaseValidator.should_validate": "step",
    "models.common.aux_loss:AuxLoss._reset_accumulators": "",
    "observability.sdc_replayer:SDCReplayer.reset_schedule": "",
    "models.llama3:build_model_config": "seq_len parallelism",
    "observability.metrics:MetricsProcessor.log": "step global_avg_loss global_max_loss extra_metrics",
    "observability.metrics:TensorBoardLogger": "log_dir tag",
    "observability.metrics:WandBLogger": "log_dir config_dict tag",
    "distributed.utils:set_pg_timeouts": "timeout parallelism_context",
}
"""What the adapter calls or overrides, with the parameters that each must have. Its imports are checked too."""

FIELDS = {
    "trainer:Trainer": "engine dataloader validator metrics_processor gradient_accumulation_steps num_pp_microbatches",
    "trainer:Trainer.Config": "model hf_assets_path dump_folder dataloader validator override checkpointer comm",
    "config:TrainingConfig": (
        "steps max_context_length num_tokens_per_microbatch_per_dp_rank num_tokens_per_train_step disable_cuda_graphs"
    ),
    "training_engine:TrainingEngine": (
        "device model_parts optim checkpointer parallelism_context num_completed_steps ntokens_seen loss"
        " model_config pp_has_last_stage sdc_replayer"
    ),
    "components.optim:Optim": "optimizers lr_schedulers ema gradient_clipper",
    "components.checkpointer:BaseCheckpointManager": "folder interval states save_future exclude_from_loading purge_queue",
    "components.data.types:TrainingMicrobatch": "loss_token_counts routing_token_counts",
    "components.optim.lr_scheduler:_HostLRScheduler": "host_lrs",
    "models.common.aux_loss:AuxLoss": "_group_counts",
    "observability.metrics:MetricsProcessor": "step_last_log data_loading_times ntokens_since_last_log",
}
"""The instance attributes that the adapter uses. They are looked up in the class annotations."""

ALL_FIELDS = {
    "components.optim:Optim.Config": "optimizer lr_scheduler ema max_norm gradient_clipper enable_cuda_graph"
}
"""Complete lists of fields. A new one may add state that changes in each step and that a restarted group would lack."""

_SHOWN = 3


def verify(version: str, prepare: Callable[[], object]) -> None:
    """Compare the installed torchtitan with the contract.

    Args:
        version: The installed version, for the message.
        prepare: Applies the patches that importing torchtitan needs on this machine.

    Raises:
        ConfigError: Something is missing. The message names the first few mismatches.
    """
    try:
        prepare()
        found = list(dict.fromkeys(mismatches()))
    except ImportError as error:
        found = [f"it cannot be imported ({error})"]
    if found:
        more = f"; and {len(found) - _SHOWN} more" if len(found) > _SHOWN else ""
        raise ConfigError(
            f"torchtitan {version} is incompatible with this plugin: {'; '.join(found[:_SHOWN])}{more}."
            ' Upgrade torchft-plus, or pip install "torchtitan==0.4.0".'
        )


def mismatches() -> Iterator[str]:
    """Yield a description of each assumption that the installed torchtitan does not meet."""
    importlib.import_module("torchtitan.train")
    for name in (*CALLS, *FIELDS, *ALL_FIELDS, *_imported_names()):
        shown = f"torchtitan.{name}".replace(":", ".")
        if (found := _find(name)) is None:
            yield f"{shown} is missing"
            continue
        parameters = set(CALLS.get(name, "").split())
        if lacking := parameters and parameters - inspect.signature(found).parameters.keys():
            yield f"{shown} has no parameter {', '.join(sorted(lacking))}"
        fields = {field for base in getattr(found, "__mro__", ()) for field in inspect.get_annotations(base)}
        if lacking := set(FIELDS.get(name, "").split()) - fields:
            yield f"{shown} has no attribute {', '.join(sorted(lacking))}"
        public = {field for field in fields if not field.startswith("_")}
        if name in ALL_FIELDS and (new := public - set(ALL_FIELDS[name].split())):
            yield f"{shown} has the new field {', '.join(sorted(new))}, whose state might not reach a restarted group"


def _imported_names() -> Iterator[str]:
    """Yield "module:name" for each ``from torchtitan.module import name`` in this package."""
    for file in sorted(Path(__file__).parent.glob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and (module := node.module or "").startswith("torchtitan."):
                yield from (f"{module.removeprefix('torchtitan.')}:{alias.name}" for alias in node.names)


def _find(name: str) -> Any:
    module, _, path = name.partition(":")
    first, *rest = path.split(".")
    try:
        # `fromlist` also imports a submodule of that name.
        found = getattr(__import__(f"torchtitan.{module}", fromlist=[first]), first, None)
    except ImportError:
        return None
    for part in rest:
        found = getattr(found, part, None)
    return found
