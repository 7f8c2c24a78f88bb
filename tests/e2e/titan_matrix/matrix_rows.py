"""The rows of the matrix in docs/torchtitan.md."""

from __future__ import annotations

from dataclasses import dataclass

REPLAYED_STEPS = 4
"""The minimum number of steps that pass while the returning group waits for its state."""
V02, V03, V04, V05 = COLUMNS = ("0.2, torch 2.13", "0.3, torch 2.14", "0.4, torch 2.16", "0.5, torch 2.16")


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
    shows: str = ""
    """A pattern in replica_0's log that shows the features were enabled."""
    function: str = ""
    again: str = ""
    """More arguments for a second run after the first; ``shows`` is then about the second."""
    seed: bool = True
    not_finite: bool = False
    """No group's gradients of step 1 are finite, nor are replica_1's of step 3."""
    lock_step: bool = False
    """The optimizer's step may communicate, so it is not replayed in the background."""
    lacking: tuple[str, ...] = ()
    """Columns that lack the feature, or in which the row does not run."""
    short: tuple[str, ...] = ()
    """Columns in which it runs without --long, too."""


PIPELINE = "--parallelism.pipeline_parallel_degree 2 --parallelism.pipeline_parallel_schedule"
DISK = "--checkpoint.enable --checkpoint.interval 5 --checkpoint.no_last_save_model_only"
EXPERTS = "--parallelism.expert_parallel_degree 2"
RECOMPUTE = "--activation_checkpoint.mode"
CONSTANT = "--fault_tolerance.batch constant --fault_tolerance.audit_every 2 --training.global_batch_size 12"
VALIDATE = "--validation.enable --validation.freq 5 --validation.steps 1 --validation.dataset c4_test"
VALIDATE += " --validation.dataset_path {assets}/text --validation.local_batch_size 2 --validation.seq_len 16"
DILOCO = 'semi_sync_method = "diloco"\nsync_steps = 2'
LLAMA = "torchtitan_recipes.tests.models.llama3:llama3_debugmodel"
EMA = "--optim.ema.decays 0.9 --optim.ema.half_life_fractions 0.3 --optim.ema.update_every_n_steps 2"
BEFORE_0_4 = (V02, V03)

ROWS = [
    Row(
        "plain",
        "one rank a group, accumulation, clipping, no seed",
        "--training.global_batch_size 8 --training.max_norm 0.01",
        seed=False,
        shows="accumulation steps 2",
    ),
    Row(
        "replicate",
        "data-parallel within a group, deterministic",
        "--parallelism.data_parallel_replicate_degree 2 --debug.deterministic",
        ranks=2,
        shows="dp_replicate=2.*Deterministic|Deterministic.*dp_replicate=2",
        short=(V02,),
    ),
    Row(
        "fsdp",
        "FSDP2, selective activation checkpointing",
        f"{RECOMPUTE} selective",
        ranks=2,
        shows="dp_shard=2.*Applied (selective|DefaultActivationRemat)",
    ),
    Row(
        "hsdp",
        "HSDP",
        "--parallelism.data_parallel_replicate_degree 2",
        ranks=4,
        shows="dp_replicate=2, dp_shard=2",
    ),
    Row("tp", "tensor parallelism", "--parallelism.tensor_parallel_degree 2", ranks=2, shows=" tp=2"),
    Row("1f1b", "pipeline, 1F1B", f"{PIPELINE} 1F1B", ranks=2, shows="schedule 1F1B"),
    Row(
        "interleaved",
        "pipeline, interleaved",
        f"{PIPELINE} Interleaved1F1B --training.local_batch_size 4",
        ranks=2,
        layers=4,
        shows="schedule Interleaved1F1B",
    ),
    Row(
        "compile",
        "compile (aot_eager), activation checkpointing by memory budget",
        f"--compile.enable --compile.backend aot_eager {RECOMPUTE} memory_budget",
        shows="Compiling",
        lacking=(V04, V05),
    ),
    Row(
        "validation",
        "validation, profiler, two loader workers (before 0.4)",
        f"{VALIDATE} --profiling.enable_profiling --profiling.profile_freq 8 --training.dataloader.num_workers 2",
        shows="validate step.*Dumping profiler",
    ),
    Row(
        "resume",
        "checkpoints, and a run that resumes",
        DISK,
        again="--checkpoint.enable",
        shows=r"Training starts at step \d\d",
    ),
    Row(
        "async",
        "asynchronous checkpoints, and a run with one as its initial load",
        f"{DISK} --checkpoint.async_mode async",
        again="--checkpoint.folder other --checkpoint.initial_load_path {checkpoint}",
        shows="Finished loading.*Training starts at step 1\n",
    ),
    Row(
        "ep",
        "deepseek_v3, expert parallelism, accumulation",
        f"{EXPERTS} --training.global_batch_size 16",
        ranks=2,
        model="deepseek_v3",
        shows=" ep=2",
        short=(V03,),
    ),
    Row(
        "nan",
        "deepseek_v3, full activation checkpointing, weighting by tokens, gradients that are not finite",
        f"{RECOMPUTE} full --fault_tolerance.weighting tokens",
        model="deepseek_v3",
        not_finite=True,
        shows="Applied full",
    ),
    Row("llama4", "llama4", model="llama4", lacking=(V03, V04, V05), short=(V02,)),
    Row(
        "qwen3",
        "qwen3-moe, expert and tensor parallelism",
        f"--model.flavor debugmodel_moe {EXPERTS} --parallelism.tensor_parallel_degree 2",
        ranks=2,
        model="qwen3",
        shows=" tp=2, ep=2",
        lacking=(V02,),
    ),
    Row(
        "gpt_oss",
        "gpt_oss in bfloat16, by `--module` and `--config`",
        "--module gpt_oss --config gpt_oss_debugmodel --training.mixed_precision_param bfloat16 activation-checkpoint:none",
        model="gpt_oss",
        function="overruled:function",
        shows="Building gpt_oss|GptOssModel",
        lacking=(V02,),
    ),
    Row(
        "diloco",
        "deepseek_v3 with DiLoCo",
        own_keys=DILOCO,
        model="deepseek_v3",
    ),
    Row(
        "constant",
        "constant batch, audits, deepseek_v3, expert parallelism",
        f"{CONSTANT} {EXPERTS}",
        ranks=2,
        model="deepseek_v3",
        shows="constant: 3 micro-batches",
    ),
    Row(
        "constant_tp",
        "constant batch, audits, tensor parallelism, resume",
        f"{CONSTANT} {DISK} --parallelism.tensor_parallel_degree 2",
        ranks=2,
        again="--checkpoint.enable",
        shows=r"constant: 6.*starts at step \d\d",
    ),
    Row(
        "constant_pp",
        "constant batch, audits, pipeline",
        f"{CONSTANT} {PIPELINE} 1F1B",
        ranks=2,
        lacking=(V02,),
        short=(V03,),
    ),
    Row(
        "constant_fsdp",
        "constant batch, audits, FSDP2 that keeps layers gathered, validation",
        f"{CONSTANT} {VALIDATE} --parallelism.fsdp_reshard_after_forward never",
        ranks=2,
        shows="validate step",
        short=(V02,),
    ),
    Row("lr_scale", "a learning rate that follows the batch", "--fault_tolerance.lr_scale sqrt"),
    Row(
        "user",
        "a user's config function, model, loss and trainer; an override of the optimizers",
        "--rate 0.25 --override.imports matrix_user.rescaling",
        ranks=2,
        function="matrix_user:averaging",
        shows="averaging at 0.25 FSDPCappedModel CooledLoss RescalingOptimizers",
        lock_step=True,
        lacking=(V02, V04, V05),
        short=(V03,),
    ),
    Row(
        "engine",
        "a user's recipe, model, loss, trainer and engine; an override of the optimizers",
        "--rate 0.25 --override matrix_engine.rescaling",
        ranks=2,
        function="matrix_engine:averaging",
        shows="averaging at 0.25 FSDPCappedModel CooledLoss RescalingOptimizers HalvingEngine",
        lock_step=True,
        lacking=BEFORE_0_4,
    ),
    Row(
        "ema",
        "EMA, shuffled data, FSDP2",
        f"{EMA} --dataloader.shuffle",
        ranks=2,
        function=LLAMA,
        lacking=BEFORE_0_4,
        short=(V04, V05),
    ),
    Row("ema_diloco", "EMA with DiLoCo", EMA, own_keys=DILOCO, function=LLAMA, lacking=BEFORE_0_4),
    Row("stream", "a streamed dataset", function="matrix_v04:streamed", lacking=BEFORE_0_4),
    Row(
        "sdc",
        "the SDC replayer",
        "--sdc_replayer.num_steps 3 --debug.deterministic",
        function=LLAMA,
        shows="SDC replay",
        lacking=BEFORE_0_4,
    ),
    Row(
        "muon",
        "DistMuon",
        ranks=2,
        function="matrix_v04:muon",
        shows="Optimizer DistMuon",
        lock_step=True,
        lacking=BEFORE_0_4,
    ),
    Row(
        "quantiles",
        "experts balanced by quantiles",
        ranks=2,
        model="deepseek_v3",
        function="matrix_v04:quantiles",
        lock_step=True,
        lacking=BEFORE_0_4,
    ),
    Row(
        "aux_loss",
        "gpt_oss, whose auxiliary loss keeps counts, with gradients that are not finite",
        model="gpt_oss",
        not_finite=True,
        lacking=BEFORE_0_4,
    ),
    Row(
        "bfloat16",
        "bfloat16 with FSDP2",
        "--training.mixed_precision_param bfloat16",
        ranks=2,
        lacking=BEFORE_0_4,
    ),
    Row(
        "cp",
        "context parallelism (Ulysses)",
        "--parallelism.context_parallel_degree 2",
        ranks=2,
        shows=" cp=2",
        lacking=BEFORE_0_4,
    ),
    Row(
        "regions",
        "compiled regions (aot_eager)",
        "--compile.enable",
        shows="compiling a region",
        lacking=BEFORE_0_4,
    ),
]
