"""Converts the validated configuration, which uses torchtitan 0.2.2's names, to the ``Trainer.Config`` of 0.4 or later."""

from __future__ import annotations

import dataclasses
import functools
import importlib
from types import SimpleNamespace
from typing import Any

import torch
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import Adam, AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.components.validator import Validator
from torchtitan.config import CommConfig, DebugConfig, TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.config.transform import (
    AsyncTensorParallelTransform,
    ContextParallelTransform,
    transform_model_config_,
)
from torchtitan.distributed.activation_remat import DefaultActivationRematConfig, FullActivationRematConfig
from torchtitan.distributed.context_parallel import HeadTailCPLoadBalancer, PTRRFlexAttentionCPLoadBalancer
from torchtitan.models.common.attention import (
    FlexInnerAttention,
    SlidingWindowFlexInnerAttention,
    VarlenInnerAttention,
)
from torchtitan.models.common.attention.cp_attention import (
    AllGatherKVFlexInnerAttention,
    AllGatherKVSlidingWindowFlexInnerAttention,
    UlyssesVarlenInnerAttention,
)
from torchtitan.models.common.attention.cp_mla import AllGatherKVMLAFlexAttention, UlyssesMLAAttention
from torchtitan.models.common.attention.mla import MLAAttention
from torchtitan.models.common.config_utils import decoder_vocab_size
from torchtitan.models.common.moe import RoundRobinTokenChoiceTopKRouter, TokenChoiceTopKRouter
from torchtitan.observability.metrics import MetricsProcessor
from torchtitan.tools.garbage_collector import GarbageCollector
from torchtitan.trainer import Trainer

from torchft_plus.core.config import ConfigError
from torchft_plus.titan import conversion
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.conversion import Table
from torchft_plus.titan.fields import Flag, with_values
from torchft_plus.titan.schema import Tables
from torchft_plus.titan.v04.attention import use_plain_attention
from torchft_plus.titan.v04.flags import parse_flags
from torchft_plus.titan.v04.installed import TITAN

_table = functools.partial(Table, version=TITAN.version)

_REGIONS = "model.local_compile_regions"
_SWITCHED_ON = (Flag(None), Flag("true"), Flag("True"))
_FIXED_BY_TABLES = (
    "dump_folder",
    "checkpointer",
    "comm.backend",
    "parallelism.",
    "training.num_tokens_per_",
    "training.max_context_length",
    "model.max_context_length",
)
"""Fields from which the model, the batch or the groups' folders are derived before command line flags are applied."""


def trainer_config(config: TitanConfig) -> Trainer.Config:
    """Convert the run file's tables, and apply the flags in ``config.native``, which use the names of ``Trainer.Config``.

    Raises:
        ConfigError: A value has no equivalent in the installed torchtitan, or torchtitan rejects it.
    """
    flags = parse_flags(config.native)
    for name in flags:
        if name.startswith(_FIXED_BY_TABLES):
            raise ConfigError(
                f"--{name} cannot override a run file that has no recipe: use the key of the run file's tables,"
                ' or name a recipe with run = "module:function".'
            )
    with conversion.torchtitan_validation():
        if "override" in flags:
            flags["override.imports"] = flags.pop("override")
        return with_dotted_values(_convert(config.tables), flags)


def fit_to_machine(made: Any) -> list[str]:
    """Replace the defaults in torchtitan's config ``made`` that need a GPU, and return a note for each."""
    if torch.accelerator.is_available():
        return []
    use_plain_attention(made.model)
    TITAN.set_value(made, _REGIONS, [])
    return [
        f"without a GPU, attention runs in plain PyTorch and {TITAN.key_for(_REGIONS)} is empty by default"
    ]


def with_dotted_values(made: Any, values: dict[str, Any]) -> Any:
    """Return a validated copy of torchtitan's config ``made`` with ``values`` set. Raises ConfigError."""
    made, values = TITAN.translate(made, values)
    nested: dict[str, Any] = {}
    for name, value in values.items():
        *path, key = name.split(".")
        table = nested
        for part in path:
            if not isinstance(table.get(part), dict):
                table[part] = {}
            table = table[part]
        if not (isinstance(table.get(key), dict) and value in _SWITCHED_ON):  # It keeps the keys set so far.
            table[key] = value
    return with_values(made, nested, validate=True)


def dataset_at(dataset: Any, path: str | None) -> Any:
    """Return a copy of one of torchtitan's ``DATASETS`` that is read from ``path``, if there is one."""
    if path is None:
        return dataset
    source = dataclasses.replace(dataset.source, path=path, load_dataset_kwargs={})
    return dataclasses.replace(dataset, source=source)


def stock_dataset(name: str, key: str) -> Any:
    """Return torchtitan's dataset ``name``, which is the value of ``key``. Raises ConfigError."""
    if name not in DATASETS:
        raise ConfigError(f"{key} is {name!r}, expected one of {', '.join(DATASETS)}.")
    return DATASETS[name]


def _convert(tables: Tables) -> Trainer.Config:
    conversion.refuse_dropped_tables(tables, TITAN.version)
    job, training, checkpoint, debug = (
        _table(tables, name) for name in ("job", "training", "checkpoint", "debug")
    )
    length = training.take("seq_len", 2048)
    rows = training.take("local_batch_size", 8)
    global_rows = training.take("global_batch_size", -1)
    layout = _table(tables, "parallelism")
    # These are set afterwards, by their names in 0.4, because later versions keep them elsewhere.
    moved = {"parallelism.fsdp_reshard_after_forward": layout.take("fsdp_reshard_after_forward")}
    parallelism, micro_rows = _parallelism(layout, rows)
    model = _model(tables, length, parallelism)
    if debug.take("moe_force_load_balance"):
        for _, router, parent, key in list(model.traverse(TokenChoiceTopKRouter.Config)):
            shared = {
                field.name: getattr(router, field.name)
                for field in dataclasses.fields(TokenChoiceTopKRouter.Config)
            }
            setattr(parent, key, RoundRobinTokenChoiceTopKRouter.Config(**shared))
    assets = _table(tables, "model").rename(hf_assets_path="tokenizer_path")
    saves = checkpoint.take("enable")
    seeds = checkpoint.take("create_seed_checkpoint", False)
    metrics = _table(tables, "metrics")
    moved |= {f"profiler.{key}": value for key, value in tables.get("profiling", {}).items()}
    for key in ("dtype", "mixed_precision_param", "mixed_precision_reduce", "enable_cpu_offload"):
        moved[f"training.{key}"] = training.take(key)
    for key in ("enable_tensorboard", "enable_wandb"):
        moved[f"metrics.{key}"] = metrics.take(key)
    # The arguments are evaluated in order, and `training.build` needs the other keys of its table to be taken.
    made = Trainer.Config(
        model=model,
        parallelism=parallelism,
        hf_assets_path=assets.take("hf_assets_path", "./tests/assets/tokenizer"),
        dump_folder=job.take("dump_folder", "./outputs"),
        dataloader=_dataloader(training, "training", "c4_test"),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[_optimizer(_table(tables, "optimizer"))]),
            lr_scheduler=_table(tables, "lr_scheduler").build(LRSchedulersContainer.Config),
            max_norm=training.take("max_norm", 1.0),
        ),
        garbage_collector=GarbageCollector.Config(
            gc_freq=training.take("gc_freq", 50), debug=training.take("gc_debug", False)
        ),
        training=training.build(
            TrainingConfig,
            num_tokens_per_microbatch_per_dp_rank=micro_rows * length,
            num_tokens_per_train_step=global_rows * length if global_rows > 0 else -1,
            # 0.2.2 has no CUDA graphs, and gradient hooks do not run in a replay.
            **TITAN.training_fields(length),
        ),
        checkpointer=checkpoint.build(CheckpointManager.Config) if saves else None,
        create_seed_checkpoint=seeds,
        validator=_validator(tables),
        activation_remat=_activation_remat(tables.get("activation_checkpoint", {})),
        metrics=metrics.build(MetricsProcessor.Config),
        comm=_comm(_table(tables, "comm")),
        debug=debug.build(
            DebugConfig,
            print_config=job.take("print_config", False),
            save_config_file=job.take("save_config_file"),
        ),
        loss=ChunkedLossWrapper.Config(
            loss_fn=CrossEntropyLoss.Config(global_vocab_size=decoder_vocab_size(model))
        ),
    )
    job.finish()
    return with_dotted_values(made, {key: value for key, value in moved.items() if value is not None})


def _parallelism(table: Table, rows: int) -> tuple[ParallelismConfig, int]:
    """Return the config, and the number of sequences in one forward pass."""
    table.take("enable_async_tensor_parallel")  # This is a transform of the model's config now.
    stages = table.take("pipeline_parallel_degree", 1)
    micro_rows = table.take("pipeline_parallel_microbatch_size", 1)
    if stages <= 1:
        micro_rows = rows
    if rows < 1:
        raise ConfigError(f"training.local_batch_size is {rows}, but it must be at least 1.")
    if micro_rows < 1 or rows % micro_rows:
        raise ConfigError(
            f"parallelism.pipeline_parallel_microbatch_size is {micro_rows}: make it a divisor of"
            f" training.local_batch_size ({rows})."
        )
    balancers = {"headtail": HeadTailCPLoadBalancer, "ptrr": PTRRFlexAttentionCPLoadBalancer}
    if (balancer := table.take("context_parallel_load_balancer", "headtail")) not in balancers:
        raise ConfigError(
            f'parallelism.context_parallel_load_balancer is {balancer!r}, expected "headtail" or "ptrr".'
        )
    made = table.rename(pipeline_parallel_module_fqns_per_model_part="module_fqns_per_model_part").build(
        ParallelismConfig, pipeline_parallel_degree=stages, num_pp_microbatches=rows // micro_rows
    )
    if made.context_parallel_degree > 1 and torch.accelerator.is_available():
        made.context_parallel_load_balancer = balancers[balancer].Config()
    return made, micro_rows


def _model(tables: Tables, length: int, parallelism: ParallelismConfig) -> Any:
    table = tables.get("model", {})
    # llama3_ft is llama3 plus a function for DiLoCo's fragments, which the plugin does not need.
    name = table.get("name", "llama3").replace("llama3_ft", "llama3")
    try:
        module = importlib.import_module(f"torchtitan.models.{name}")
        build = module.build_model_config
        flavors = module.MODEL_FLAVORS
    except (ImportError, AttributeError) as error:
        raise ConfigError(
            f"model.name is {name!r}, which torchtitan {TITAN.version} cannot load here ({error})"
            f"{': use torchtitan 0.2.2' if name == 'llama4' else ''}."
        ) from error
    flavor, options = conversion.split_flavor(table.get("flavor", "debugmodel"), flavors, name)
    has_gpu = torch.accelerator.is_available()
    options = TITAN.model_defaults(name, has_gpu) | options
    transforms: list[Any] = []
    if parallelism.context_parallel_degree > 1:
        # As in 0.2.2, keys and values are all-gathered. That needs flex attention, so CPUs use Ulysses.
        options["attn_backend"] = "flex" if has_gpu else "varlen"
        kernels: Any = {
            FlexInnerAttention: AllGatherKVFlexInnerAttention,
            SlidingWindowFlexInnerAttention: AllGatherKVSlidingWindowFlexInnerAttention,
            VarlenInnerAttention: UlyssesVarlenInnerAttention,
            MLAAttention: AllGatherKVMLAFlexAttention if has_gpu else UlyssesMLAAttention,
            **TITAN.context_parallel_attention(),
        }
        transforms.append(ContextParallelTransform(inner_attention_map=kernels))
    asynchronous = tables.get("parallelism", {}).get("enable_async_tensor_parallel")
    if asynchronous and parallelism.tensor_parallel_degree > 1:
        transforms.append(
            AsyncTensorParallelTransform(enable_sequence_parallel=True, disable_inplace_wgrad_accum=True)
        )
    model = build(flavor, seq_len=length, parallelism=parallelism, **options)
    if not has_gpu:
        use_plain_attention(model)
    compiler = tables.get("compile", {})
    components = compiler.get("components", ("model", "loss")) if compiler.get("enable") else ()
    root = SimpleNamespace(model=model)
    regions = [
        region
        for region in TITAN.value_of(root, _REGIONS)
        if ("loss" if region == "loss" else "model") in components
    ]
    TITAN.set_value(root, _REGIONS, regions)
    return transform_model_config_(model, transforms)


def _optimizer(table: Table) -> Any:
    implementation = table.take("implementation", "fused")
    values: dict[str, Any] = {
        "pattern": ".*",
        "lr": table.take("lr", 8e-4),
        "betas": (table.take("beta1", 0.9), table.take("beta2", 0.95)),
        "eps": table.take("eps", 1e-8),
        "weight_decay": table.take("weight_decay", 0.1),
        "fused": implementation == "fused",
    }
    if table.take("name", "AdamW") == "Adam":
        return table.build(Adam.Config, **values)
    return table.build(AdamW.Config, foreach=implementation == "foreach", **values)


def _dataloader(table: Table, name: str, default: str) -> Any:
    dataset = stock_dataset(table.take("dataset", default), f"{name}.dataset")
    packed = ConcatThenSplitPackingConfig(dataset=dataset_at(dataset, table.take("dataset_path") or None))
    return GrainDataLoader.Config(dataset=packed, shuffle=False)  # 0.2.2 does not shuffle.


def _validator(tables: Tables) -> Any:
    table = _table(tables, "validation")
    if not table.take("enable"):
        return None
    conversion.take_validation_shape(table, tables, TITAN.version)
    return table.build(Validator.Config, dataloader=_dataloader(table, "validation", "c4_validation"))


def _activation_remat(table: dict[str, Any]) -> Any:
    mode = table.get("mode", "selective")
    if mode == "memory_budget":
        raise ConfigError(
            f'activation_checkpoint.mode is "memory_budget", which has no counterpart in torchtitan {TITAN.version}:'
            ' use "selective" or "full", or torchtitan 0.3.'
        )
    kind = FullActivationRematConfig if mode == "full" else DefaultActivationRematConfig
    return None if mode == "none" else kind(determinism_check=table.get("determinism_check", "default"))


def _comm(table: Table) -> Any:
    mode = table.take("mode", "default")
    if mode == "local_tensor":
        raise ConfigError(
            f'comm.mode is "local_tensor", which has no counterpart in torchtitan {TITAN.version}:'
            " remove it, or use torchtitan 0.3."
        )
    return table.build(CommConfig, backend="fake" if mode == "fake_backend" else "default")
