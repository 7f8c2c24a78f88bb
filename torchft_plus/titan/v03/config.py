"""Converts the validated configuration, which uses torchtitan 0.2.2's names, to 0.3.x's ``Trainer.Config``."""

# Only one torchtitan can be installed where types are checked, and that is 0.4:
# pyright: reportMissingImports=false, reportAttributeAccessIssue=false, reportCallIssue=false

from __future__ import annotations

import dataclasses
import functools
import importlib
import importlib.util
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch
import tyro
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.metrics import MetricsProcessor
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer
from torchtitan.components.optimizer.optimizer import ParamGroupConfig
from torchtitan.components.validate import Validator
from torchtitan.config import CompileConfig, ParallelismConfig, TrainingConfig
from torchtitan.config.configs import CommConfig, DebugConfig
from torchtitan.config.manager import ConfigManager, custom_registry
from torchtitan.distributed.activation_checkpoint import FullAC, MemoryBudgetAC, SelectiveAC
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention, VarlenAttention
from torchtitan.models.common.config_utils import decoder_vocab_size
from torchtitan.tools.profiler import Profiler
from torchtitan.trainer import Trainer

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.overrides import override_value
from torchft_plus.core.config.spellings import respell
from torchft_plus.titan import conversion
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.conversion import Table
from torchft_plus.titan.fields import field_kind
from torchft_plus.titan.schema import Tables
from torchft_plus.titan.versions import numbers

Values = Mapping[str, Any]

_table = functools.partial(Table, version="0.3")


def trainer_config(config: TitanConfig) -> Trainer.Config:
    """Convert the run file, and apply ``config.native`` with torchtitan's own parser.

    Args:
        config: The validated configuration.

    Raises:
        ConfigError: A value has no equivalent in torchtitan 0.3, or the model is unknown.
        SystemExit: torchtitan's parser rejected ``config.native``. It prints its own message and exits with status
            2.
        ValueError: torchtitan rejected a value or a combination.
    """
    mapped = _map(config.tables)
    fit_to_machine(mapped)
    return apply_command_line(mapped, config.native)


def fit_to_machine(made: Any) -> list[str]:
    """Replace the defaults in torchtitan's config ``made`` that cannot run here, and return a note for each."""
    notes: list[str] = []
    if not (torch.accelerator.is_available() and importlib.util.find_spec("triton")):
        _use_plain_attention(made.model_spec.model)
        notes.append(
            "without a GPU and triton, flex and varlen attention are replaced by plain causal attention"
        )
    if _lacks_spmd_types(made):
        made.parallelism.spmd_backend = "partial_dtensor"
        notes.append('parallelism.spmd_backend is "partial_dtensor", because "spmd_types" needs torch 2.14')
    return notes


def apply_command_line(made: Any, arguments: Sequence[str]) -> Any:
    """Return a copy of torchtitan's config ``made`` with ``arguments`` applied by torchtitan's own parser.

    Raises:
        ConfigError: torchtitan rejects the result, or this torch cannot run it.
        SystemExit: torchtitan's parser rejected an argument. It prints its own message and exits with status 2.
    """
    ConfigManager()  # registers torchtitan's rules for lists with custom_registry
    with conversion.torchtitan_validation():
        made = tyro.cli(type(made), args=_respelled(made, arguments), default=made, registry=custom_registry)
    if _lacks_spmd_types(made):
        raise ConfigError(
            f'parallelism.spmd_backend is "spmd_types", which FSDP2 of torch {torch.__version__} does not know: leave it'
            " out, or use torch 2.14."
        )
    layout = made.parallelism
    if (
        layout.spmd_backend == "spmd_types"
        and layout.expert_parallel_degree > 1
        and not torch.accelerator.is_available()
    ):
        # "spmd_types" exchanges lists of tensors of unequal size, which gloo does not support.
        layout.spmd_backend = "partial_dtensor"
    return made


def _respelled(made: Any, arguments: Sequence[str]) -> list[str]:
    """Return ``arguments`` with whole numbers such as 1e3, and choices, as torchtitan's command line spells them."""
    words = list(arguments)
    for place, word in enumerate(arguments):
        flag, equals, text = word.partition("=")
        if not flag.startswith("--") or not (equals or place + 1 < len(words)):
            continue
        *tables, key = flag[2:].replace("-", "_").split(".")
        target = made
        for name in tables:
            target = getattr(target, name, None)
        if not dataclasses.is_dataclass(target):
            continue
        kind = field_kind(target, key)
        text = text if equals else words[place + 1]
        value = override_value(text, float, flag[2:])
        if (spelled := respell(value, kind)) is not value:
            words[place + (not equals)] = f"{flag}={spelled}" if equals else str(spelled)
    return words


def _lacks_spmd_types(made: Any) -> bool:
    return made.parallelism.spmd_backend == "spmd_types" and numbers(torch.__version__) < (2, 14, 0)


def _map(tables: Tables) -> Trainer.Config:
    conversion.refuse_dropped_tables(tables, "0.3")
    job, model, training = (_table(tables, name) for name in ("job", "model", "training"))
    spec = _model_spec(model.take("name", "llama3"), model.take("flavor", "debugmodel"))
    assets = model.rename(hf_assets_path="tokenizer_path").take("hf_assets_path", "./tests/assets/tokenizer")
    model.finish()
    debug = _table(tables, "debug")
    result = Trainer.Config(
        model_spec=spec,
        hf_assets_path=assets,
        dump_folder=job.take("dump_folder", "./outputs"),
        profiler=_table(tables, "profiling").build(Profiler.Config),
        metrics=_table(tables, "metrics").build(MetricsProcessor.Config),
        dataloader=_dataloader(training, tables.get("training.dataloader", {})),
        optimizer=_optimizer(_table(tables, "optimizer")),
        lr_scheduler=_table(tables, "lr_scheduler").build(LRSchedulersContainer.Config),
        # 0.2.2 has no CUDA graphs, and gradient hooks do not run in a replay.
        training=training.build(TrainingConfig, disable_cuda_graphs=True),
        parallelism=_parallelism(_table(tables, "parallelism")),
        checkpoint=_table(tables, "checkpoint").build(CheckpointManager.Config),
        activation_checkpoint=_activation_checkpoint(_table(tables, "activation_checkpoint")),
        compile=_compile(_table(tables, "compile"), tables),
        comm=_table(tables, "comm").build(CommConfig),
        validator=_validator(_table(tables, "validation"), tables),
        debug=debug.build(
            DebugConfig,
            print_config=job.take("print_config", False),
            save_config_file=job.take("save_config_file"),
        ),
        loss=ChunkedLossWrapper.Config(
            loss_fn=CrossEntropyLoss.Config(global_vocab_size=decoder_vocab_size(spec))
        ),
    )
    job.finish()
    return result


def _model_spec(name: str, flavor: str) -> Any:
    """Return torchtitan's model ``name`` in size ``flavor``. A flavor may end in 0.2.2's attention suffix."""
    # llama3_ft is llama3 plus a function for DiLoCo's fragments, which the plugin does not need.
    if name == "llama3_ft":
        name = "llama3"
    try:
        module = importlib.import_module(f"torchtitan.models.{name}")
        registry = cast(Callable[..., Any], module.model_registry)
    except (ModuleNotFoundError, AttributeError) as error:
        raise ConfigError(
            f"model.name is {name!r}, which torchtitan 0.3 cannot load here ({error})"
            f"{': use torchtitan 0.2.2' if name == 'llama4' else ''}."
        ) from error
    flavors = next((v for k, v in vars(module).items() if k.endswith("_configs") and isinstance(v, dict)), {})
    flavor, options = conversion.split_flavor(flavor, flavors, name)
    return registry(flavor, **options)


def _use_plain_attention(model: Any) -> None:
    """Replace flex and varlen attention, whose backward needs a GPU and triton in torchtitan 0.3."""
    for kind in (FlexAttention.Config, VarlenAttention.Config):
        for _, _, parent, key in list(model.traverse(kind)):
            setattr(parent, key, ScaledDotProductAttention.Config())


def _dataloader(training: Table, loader: Values) -> Any:
    return HuggingFaceTextDataLoader.Config(
        dataset=training.take("dataset", "c4_test"), dataset_path=training.take("dataset_path"), **loader
    )


def _optimizer(table: Table) -> Any:
    kwargs: dict[str, Any] = {
        "lr": table.take("lr", 8e-4),
        "betas": (table.take("beta1", 0.9), table.take("beta2", 0.95)),
        "eps": table.take("eps", 1e-8),
        "weight_decay": table.take("weight_decay", 0.1),
    }
    group = ParamGroupConfig(
        pattern=r".*", optimizer_name=table.take("name", "AdamW"), optimizer_kwargs=kwargs
    )
    return table.build(OptimizersContainer.Config, param_groups=[group])


def _parallelism(table: Table) -> Any:
    table.take("enable_async_tensor_parallel")  # in [compile] since 0.3
    return table.build(ParallelismConfig)


def _compile(table: Table, tables: Tables) -> Any:
    asynchronous = tables.get("parallelism", {}).get("enable_async_tensor_parallel", False)
    return table.build(CompileConfig, enable_async_tensor_parallel=asynchronous)


def _activation_checkpoint(table: Table) -> Any:
    mode = table.take("mode", "selective")
    if mode == "none":
        return None
    fqns = table.take("per_op_sac_force_recompute_mm_shapes_by_fqns")
    budget = {k: table.take(k) for k in ("memory_budget", "visualize_memory_budget_pareto")}
    if mode == "memory_budget":
        return table.build(MemoryBudgetAC.Config, **{k: v for k, v in budget.items() if v is not None})
    if mode == "full":
        return table.build(FullAC.Config)
    more = {} if fqns is None else {"force_recompute_mm_shapes_by_fqns": fqns}
    return table.build(SelectiveAC.Config, **more)


def _validator(table: Table, tables: Tables) -> Any:
    conversion.take_validation_shape(table, tables, "0.3")
    loader = HuggingFaceTextDataLoader.Config(
        dataset=table.take("dataset", "c4_validation"),
        dataset_path=table.take("dataset_path"),
        **{"infinite": False, **tables.get("validation.dataloader", {})},
    )
    return table.build(Validator.Config, dataloader=loader)
