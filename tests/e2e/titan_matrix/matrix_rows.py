"""The rows of the matrix in README.md. Each combines several features, because a run is expensive."""

from __future__ import annotations

from dataclasses import dataclass

REPLAYED_STEPS = 4
"""The minimum number of steps that pass while the returning group waits for its state."""


@dataclass(frozen=True)
class Row:
    """Features that are run together."""

    name: str
    features: str
    arguments: str = ""
    own_keys: str = ""
    """Lines of [fault_tolerance] that the launcher must know, too."""
    ranks: int = 1
    model: str = "llama3"
    layers: int = 2
    shows: tuple[str, ...] = ()
    """Patterns in replica_0's log that show the features were enabled."""
    function: str = ""
    seed: bool = True
    not_finite: bool = False
    """No group's gradients of step 1 are finite, nor are replica_1's of step 3."""
    batch: str = "elastic"
    """With an elastic batch, the survivor's own record shows that each share is computed in order."""
    lock_step: bool = False
    """The optimizer's step may communicate, so it is not replayed in the background."""


PIPELINE = "--parallelism.pipeline_parallel_degree 2 --parallelism.pipeline_parallel_schedule"
DISK = "--checkpoint.enable --checkpoint.interval 5 --checkpoint.no_last_save_model_only"
EXPERTS = "--parallelism.expert_parallel_degree 2"
RECOMPUTE = "--activation_checkpoint.mode"
CONSTANT = "--fault_tolerance.audit_every 2 --training.global_batch_size 12"
VALIDATE = "--validation.enable --validation.freq 5 --validation.steps 1 --validation.dataset c4_test"
VALIDATE += " --validation.dataset_path {assets}/text --validation.local_batch_size 2 --validation.seq_len 16"
EMA = "--optim.ema.decays 0.9 --optim.ema.half_life_fractions 0.3 --optim.ema.update_every_n_steps 2"

ROWS = [
    Row(
        "ema",
        "FSDP2, EMA, shuffled data, bfloat16, a learning rate that follows the batch",
        f"{EMA} --dataloader.shuffle --training.mixed_precision_param bfloat16 --fault_tolerance.lr_scale sqrt",
        ranks=2,
        function="torchtitan_recipes.tests.models.llama3:llama3_debugmodel",
        shows=("dp_shard=2",),
    ),
    Row(
        "hsdp",
        "HSDP, selective activation checkpointing, accumulation, clipping, no seed",
        f"--parallelism.data_parallel_replicate_degree 2 {RECOMPUTE} selective --training.global_batch_size 32"
        " --training.max_norm 0.01",
        ranks=4,
        seed=False,
        shows=(
            "dp_replicate=2, dp_shard=2",
            "Applied (selective|DefaultActivationRemat)",
            "accumulation steps 2",
        ),
    ),
    Row(
        "interleaved",
        "an interleaved pipeline, asynchronous checkpoints, the profiler",
        f"{PIPELINE} Interleaved1F1B --training.local_batch_size 4 {DISK} --checkpoint.async_mode async"
        " --profiling.enable_profiling --profiling.profile_freq 8",
        ranks=2,
        layers=4,
        shows=("schedule Interleaved1F1B", "Dumping profiler"),
    ),
    Row(
        "ep",
        "deepseek_v3, expert parallelism, full activation checkpointing, weighting by tokens, gradients that are not finite",
        f"{EXPERTS} {RECOMPUTE} full --fault_tolerance.weighting tokens",
        own_keys='accept_differences = ["steps_skipped"]',
        ranks=2,
        model="deepseek_v3",
        not_finite=True,
        shows=(" ep=2", "Applied full"),
    ),
    Row(
        "qwen3",
        "qwen3-moe, whose auxiliary loss keeps counts, expert and tensor parallelism",
        f"--model.flavor debugmodel_moe {EXPERTS} --parallelism.tensor_parallel_degree 2",
        ranks=2,
        own_keys='accept_differences = ["loss_needs_whole_batch"]',
        model="qwen3",
        shows=(" tp=2, ep=2",),
    ),
    Row(
        "diloco",
        "deepseek_v3 with DiLoCo and an EMA",
        EMA,
        own_keys='semi_sync_method = "diloco"\nsync_steps = 2',
        model="deepseek_v3",
    ),
    Row(
        "constant_fsdp",
        "constant batch, audits, FSDP2 that keeps layers gathered, validation, compiled regions (aot_eager)",
        f"{CONSTANT} {VALIDATE} --parallelism.fsdp_reshard_after_forward never --compile.enable",
        ranks=2,
        batch="constant",
        shows=("constant: 3 micro-batches", "validate step", "compiling a region"),
    ),
    Row(
        "engine",
        "a user's recipe, model, loss, trainer and engine; an override of the optimizers",
        "--rate 0.25 --override matrix_engine.rescaling",
        ranks=2,
        function="matrix_engine:averaging",
        shows=("averaging at 0.25 FSDPCappedModel CooledLoss RescalingOptimizers HalvingEngine",),
        lock_step=True,
    ),
    Row(
        "muon",
        "DistMuon, a streamed dataset, the SDC replayer, deterministic",
        "--sdc_replayer.num_steps 3 --debug.deterministic",
        ranks=2,
        function="matrix_v04:muon_on_a_stream",
        shows=("Optimizer DistMuon", "SDC replay"),
        lock_step=True,
    ),
    Row(
        "quantiles",
        "experts balanced by quantiles",
        ranks=2,
        model="deepseek_v3",
        function="matrix_v04:quantiles",
        lock_step=True,
    ),
    Row(
        "kimi",
        "QK clipping, DistMuon, constant batch, audits, full activation checkpointing",
        CONSTANT,
        ranks=2,
        model="kimi_k2_7",
        function="matrix_v04:kimi",
        batch="constant",
        shows=("Optimizer DistMuon", "Applied full"),
        lock_step=True,
    ),
]
