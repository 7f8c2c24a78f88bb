"""The private names of other packages that belong to no patch, and the public ones that we check too."""

from torchft_plus.core.internals.entry import Entry, Feature, Names

PRIVATE_NAMES = (
    Entry(
        "Version counters, views and hooks show whether a tensor has changed.",
        if_wrong="A snapshot or a step would fail.",
        files="core/data/copies/shallow_snapshot.py scripting/loaders/positions/committed.py"
        " integrations/hf/token_weights.py core/manager/surviving_rank.py core/reduce/accumulation_sums.py"
        " core/reduce/fingerprints.py core/reduce/late_changes.py scripting/watch/layout.py"
        " scripting/watch/loss_collectives.py scripting/watch/value_flow.py core/state/model/composite.py"
        " core/state/model/hooks.py scripting/watch/marks.py core/state/model/movement.py",
        names=(
            Names(
                "torch:Tensor",
                has="_version _base _is_view _use_count _backward_hooks _post_accumulate_grad_hooks _indices _values"
                " _make_subclass",
            ),
            Names("torch._C", has="DisableTorchFunctionSubclass"),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "A module's tables of tensors and hooks show what its state consists of.",
        if_wrong="A recovery would fail, or miss a part of the state.",
        files="scripting/loaders/randomness/private_generators.py integrations/hf/deepspeed.py"
        " core/reduce/model_buffers.py core/state/model/watched_modules.py core/state/model/hooks.py"
        " scripting/watch/marks.py core/state/model/module_hooks.py core/state/model/sources.py"
        " core/weights/tensors.py",
        names=(
            Names(
                "torch.nn.modules.module:Module",
                has="_load_from_state_dict _save_to_state_dict",
                uses="_parameters _buffers _modules _non_persistent_buffers_set _forward_hooks _forward_pre_hooks"
                " _backward_hooks _backward_pre_hooks _state_dict_hooks _state_dict_pre_hooks"
                " _load_state_dict_pre_hooks _load_state_dict_post_hooks",
            ),
        ),
        checked_by=(Feature.MANAGER,),
        marks="_extra_state",
    ),
    Entry(
        "The hooks of optimizers decide how steps are replayed, and a scheduler is set to the run's step.",
        if_wrong="A recovery would fail.",
        files="core/manager/start/fixed_settings.py core/state/joiner/collective.py titan/stock/port.py"
        " titan/training/batch_statistics.py titan/training/optimizers.py titan/v04/hooks.py titan/v04/port.py",
        names=(
            Names("torch.optim.optimizer", has="_global_optimizer_pre_hooks _global_optimizer_post_hooks"),
            Names(
                "torch.optim.optimizer:Optimizer", uses="_optimizer_step_pre_hooks _optimizer_step_post_hooks"
            ),
            Names("torch.optim.lr_scheduler:LRScheduler", uses="_last_lr _step_count"),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "What a `state_dict` does to an optimizer or to a module's buffers is undone, without disturbing autograd.",
        if_wrong="The first step or save would fail.",
        files="core/state/model/side_effects.py",
        names=(
            Names("torch.autograd", has="_unsafe_preserve_version_counter"),
            Names("torch.nn.modules.module:Module", uses="_buffers _non_persistent_buffers_set"),
            Names(
                "torch.optim.optimizer:Optimizer", uses="_optimizer_step_pre_hooks _optimizer_step_post_hooks"
            ),
            Names("torch.utils._pytree", has="tree_map_only"),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "A scheduler is told that the optimizer has stepped.",
        if_wrong="torch may warn needlessly about the order of the two steps.",
        files="scripting/windows/rate_schedule.py core/state/joiner/catch_up.py",
        names=(Names("torch.optim.lr_scheduler:LRScheduler", uses="_opt_called"),),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
    ),
    Entry(
        "Many tensors are copied in one call, and nested batches are taken apart.",
        if_wrong="A step or a recovery would fail.",
        files="scripting/loaders/checks/resume_sample.py scripting/loaders/positions/committed.py"
        " integrations/hf/snapshot.py integrations/pl/steps.py"
        " core/reduce/staging.py core/reduce/within_group.py scripting/watch/value_flow.py core/state/model/copies.py"
        " core/state/model/module_hooks.py core/state/model/segments.py core/state/model/staging.py"
        " titan/training/batch_statistics.py core/reduce/finite.py",
        names=(
            Names("torch", has="_foreach_copy_ _foreach_add_ _foreach_mul_ _foreach_norm _foreach_zero_"),
            Names("torch._utils", has="_flatten_dense_tensors _unflatten_dense_tensors"),
            Names("torch._C._nn", has="unflatten_dense_tensors"),
            Names(
                "torch.utils._pytree", has="tree_leaves tree_map tree_map_only tree_flatten tree_unflatten"
            ),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "The autograd engine tells when a backward ends, and what its nodes take.",
        if_wrong="No step would finish.",
        files="core/recording/measures.py integrations/hf/world_size_factor.py core/reduce/backward.py",
        names=(
            Names("torch._C", has="_current_graph_task_id _current_autograd_node"),
            Names("torch.autograd:Variable", has="_execution_engine"),
            Names("torch.autograd.graph:Node", has="_input_metadata"),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "Communicators are built from torch's backends, outside its global table of process groups.",
        if_wrong="The groups could not connect.",
        files="core/communicators/dispatch.py core/communicators/gloo.py core/communicators/nccl/backend.py"
        " core/communicators/reconfigurable/nccl.py core/communicators/reconfigurable/nccl_communicator.py"
        " core/process/group_timeout.py core/reduce/launch_gate.py scripting/torchft_api/process_group/registered.py"
        " scripting/torchft_api/process_group/wrappers.py",
        names=(
            Names("torch._C._distributed_c10d", has="_register_process_group _unregister_process_group"),
            Names(
                "torch._C._distributed_c10d:ProcessGroup",
                has="_allgather_base _reduce_scatter_base _register_backend _set_default_backend _get_backend"
                " _device_types",
            ),
            Names("torch._C._distributed_c10d:ProcessGroupGloo", has="_allgather_base"),
            Names("torch._C._distributed_c10d:ProcessGroupGloo._Options", has="_devices _timeout"),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "A DTensor's local part is read directly, and FSDP2's modules are resharded after a fetch.",
        if_wrong="A recovery would fail.",
        files="core/reduce/local_tensors.py core/state/joiner/fsdp.py core/state/model/composite.py tools/verify/readers.py",
        names=(
            Names("torch.distributed.tensor._api:DTensor", uses="_local_tensor"),
            Names("torch.distributed._composable_state", has="_module_state_mapping"),
        ),
        checked_by=(Feature.MANAGER,),
    ),
    Entry(
        "A rank shows that it is compiling, and a hang's report includes torch's flight recorder.",
        if_wrong="A long compilation may be taken for a hang, or a hang's report has fewer details.",
        files="core/manager/control/compiler.py core/process/flight_recorder.py",
        names=(
            Names("torch._dynamo.callback", has="callback_handler"),
            Names("torch._dynamo.utils", has="compilation_time_metrics"),
            Names(
                "torch._dynamo.callback:CompilationCallbackHandler",
                uses="_CompilationCallbackHandler__pending_callbacks_counter",
            ),
            Names("torch._C._distributed_c10d", has="_dump_fr_trace"),
        ),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
        marks="_dump_nccl_trace",
    ),
    Entry(
        "The Manager ends before Python waits for the script's threads, and a stuck thread cannot abort the exit.",
        if_wrong="A process may leave the run late, or end with another status.",
        files="core/communicators/deadline.py core/manager/end/process_end.py",
        names=(Names("threading", has="_register_atexit"),),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
        marks="_ZSt13set_terminatePFvvE",
    ),
    Entry(
        "torch's wrappers and its own collectives are recognized by name, and our wrapper answers a call that is"
        " meant for DDP.",
        if_wrong="A compiled, checkpointed or FSDP1 model may be refused, or its published weights get other names.",
        files="scripting/preload.py scripting/watch/exchange_watch.py scripting/watch/tensor_inventory.py"
        " scripting/watch/loss_collectives.py titan/training/fragments.py scripting/torchft_api/ddp.py"
        " core/weights/tensors.py",
        names=(
            Names("torch._dynamo.eval_frame:OptimizedModule", uses="_orig_mod"),
            Names(
                "torch._dynamo.compiled_autograd", has="compiled_autograd_enabled in_compiled_autograd_region"
            ),
            Names(
                "torch.distributed.algorithms._checkpoint.checkpoint_wrapper:ActivationWrapper",
                uses="_checkpoint_wrapped_module",
            ),
            Names("torch._C._distributed_c10d:Reducer", has="_rebuild_buckets"),
            Names("torch.nn.modules._functions"),
            Names("torch._inductor"),
        ),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
        marks="_fsdp_flattened",
    ),
    Entry(
        "The reduction follows the current stream, and the script's own process groups.",
        if_wrong="The first step would fail.",
        files="core/reduce/launch_gate.py core/reduce/streams.py",
        names=(
            Names("torch._C", has="_cuda_getCurrentRawStream"),
            Names("torch.distributed.distributed_c10d", has="_world"),
        ),
        checked_by=(Feature.CUDA,),
    ),
    Entry(
        "The number of the script's own collectives shows whether the reduction may start during the backward.",
        if_wrong="Less of the reduction overlaps with the backward.",
        files="core/reduce/launch_gate.py",
        names=(Names("torch._C._distributed_c10d:Backend", has="_get_sequence_number_for_group"),),
        checked_by=(Feature.CUDA,),
        falls_back=True,
    ),
    Entry(
        "FSDP2's groups of parameters are read, to reduce them and to publish them.",
        if_wrong="The first step or the first publication would fail.",
        files="core/reduce/fsdp_sync.py core/state/model/fsdp.py core/weights/tensors.py",
        names=(
            Names("torch.distributed.fsdp._fully_shard._fully_shard:FSDPModule", has="_get_fsdp_state"),
            Names("torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState", uses="_state_ctx"),
            Names(
                "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState",
                uses="_fsdp_param_groups",
                since=(2, 12),
            ),
            Names(
                "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPState",
                uses="_fsdp_param_group",
                before=(2, 12),
            ),
        ),
        checked_by=(Feature.FSDP, Feature.PUBLISHING),
    ),
    Entry(
        "The place of a shard in its weight is published with it.",
        if_wrong="The first publication would fail.",
        files="core/weights/tensors.py",
        names=(
            Names("torch.distributed.fsdp._fully_shard._fsdp_param:FSDPParam", uses="_module_info"),
            Names("torch.distributed.tensor._utils", has="compute_local_shape_and_global_offset"),
        ),
        checked_by=(Feature.PUBLISHING,),
    ),
    Entry(
        "A surviving rank drops its process groups and DTensor's caches.",
        if_wrong="The rank would fail when another is replaced.",
        files="core/manager/surviving_rank.py",
        names=(
            Names("torch.distributed.distributed_c10d", has="_abort_process_group"),
            Names("torch.distributed.tensor.debug", has="_clear_sharding_prop_cache", since=(2, 11)),
        ),
        checked_by=(Feature.RANK_RESTART,),
    ),
    Entry(
        "torchft's checkpoint transports rebuild a DTensor without a process group.",
        if_wrong="Receiving a DTensor would fail.",
        files="scripting/torchft_api/checkpointing/portable.py",
        names=(
            Names("torch.distributed.tensor._dtensor_spec", has="DTensorSpec TensorMeta"),
            Names("torch.distributed.device_mesh:DeviceMesh", has="__init__(_init_backend)"),
        ),
        checked_by=(Feature.TRANSPORTS,),
    ),
    Entry(
        "A copy of a loader leaves its workers behind, and unused workers are ended.",
        if_wrong="Two virtual ranks would read from the same workers.",
        files="core/data/copies/shallow_snapshot.py core/data/copies/loader_parts.py scripting/loaders/copies/rank_loaders.py"
        " scripting/loaders/copies/unread.py core/data/sources/closing.py scripting/loaders/streams/dataset_state.py"
        " integrations/pl/loaders.py",
        names=(
            Names("torch.utils.data.dataloader:DataLoader", uses="_iterator"),
            Names("torch.utils.data.dataloader:_MultiProcessingDataLoaderIter", has="_shutdown_workers"),
            Names(
                "torchdata.stateful_dataloader.stateful_dataloader:StatefulDataLoader",
                uses="_iterator _initial_iter_for_state_dict",
                since=(0, 11),
            ),
        ),
        checked_by=(Feature.LOADERS,),
    ),
    Entry(
        "The search for a dataset's own random generators skips the global ones, and Lightning's trainer.",
        if_wrong="Preparing a loader would fail.",
        files="scripting/loaders/randomness/private_generators.py",
        names=(
            Names("random", has="_inst"),
            Names("numpy.random.mtrand", has="_rand"),
            Names("numpy.random.mtrand:RandomState", has="_bit_generator"),
        ),
        checked_by=(Feature.LOADERS,),
        marks="_trainer",
    ),
    Entry(
        "TorchTitan's configuration, checkpointer, EMA and auxiliary losses are driven from outside its loop.",
        if_wrong="The start, a save or a recovery would fail.",
        files="titan/stock/checkpoints.py titan/v02/config.py titan/v03/function.py titan/v04/batch_losses.py"
        " titan/v04/hooks.py titan/v04/port.py titan/v04/trainer.py",
        names=(
            Names("torchtitan.config.manager:ConfigManager", calls="_maybe_load_toml", before=(0, 3)),
            Names("torchtitan.config.manager:ConfigManager", has="_load_config", since=(0, 3), before=(0, 4)),
            Names("torchtitan.config.configurable:Configurable.Config", has="_owner", since=(0, 3)),
            Names(
                "torchtitan.components.checkpoint:CheckpointManager",
                has="_should_save _purge_stale_checkpoints",
                before=(0, 3),
            ),
            Names(
                "torchtitan.components.checkpointer:CheckpointManager",
                has="_should_save _purge_stale_checkpoints",
                since=(0, 3),
                before=(0, 4),
            ),
            Names(
                "torchtitan.components.checkpointer:BaseCheckpointManager",
                has="_should_save _purge_stale_checkpoints _is_valid_checkpoint _is_resumable_checkpoint",
                since=(0, 4),
            ),
            Names(
                "torchtitan.components.checkpointer:BaseCheckpointManager",
                has="_create_last_step_id",
                since=(0, 5),
            ),
            Names("torchtitan.components.optim:EMA", has="_maybe_wait_pending", since=(0, 4)),
            Names(
                "torchtitan.models.common.aux_loss:AuxLoss",
                has="_reset_accumulators",
                uses="_group_counts",
                since=(0, 4),
            ),
        ),
        checked_by=(Feature.TITAN,),
        marks="_register_bfloat16_moment_hooks",
    ),
    Entry(
        "torch's checkpoint process is replaced if it dies, an interrupted pipeline is freed, and checkpoints at"
        " URLs and `replicate` are recognized.",
        if_wrong="Saves may keep failing after that process has died, memory may leak, or the feature fails with an"
        " `ImportError`.",
        files="titan/stock/mixin.py titan/stock/port.py titan/training/checkpoint_origin.py titan/training/save_process.py",
        names=(
            Names("torch.distributed.checkpoint._async_process_executor", has="_CHECKPOINT_PROCESS"),
            Names(
                "torch.distributed.checkpoint._async_process_executor:_AsyncCheckpointProcess",
                uses="_save_process",
            ),
            Names("torch.distributed.pipelining.schedules:PipelineScheduleSingle", uses="_stage"),
            Names("torch.distributed.pipelining.schedules:PipelineScheduleMulti", uses="_stages"),
            Names("torch.distributed.checkpoint._fsspec_filesystem", has="FsspecReader", before=(2, 16)),
            Names("torch.distributed._composable.replicate", has="DDP"),
        ),
        checked_by=(Feature.TITAN,),
        falls_back=True,
    ),
    Entry(
        "Our mixin overrides or calls the stages of Trainer's loop.",
        if_wrong="Our part of a stage would not run, so a group would train, load or save alone.",
        files="integrations/hf/trainer_data.py integrations/hf/trainer_interruption.py"
        " integrations/transformers.py",
        names=(
            Names(
                "transformers.trainer:Trainer",
                calls="_inner_training_loop _prepare_for_training _init_training_state _run_epoch _evaluate"
                " _finalize_training _get_output_dir _save_optimizer_and_scheduler _load_from_checkpoint"
                " _load_optimizer_and_scheduler _load_scaler _load_rng_state _load_best_model",
                has="_get_dataloader _maybe_log_save_evaluate",
            ),
        ),
        checked_by=(Feature.TRAINER,),
    ),
    Entry(
        "Trainer's running loss travels with the state.",
        if_wrong="The first recovery would fail.",
        files="integrations/hf/trainer_interruption.py integrations/hf/trainer_loss.py"
        " integrations/transformers.py",
        names=(
            Names("transformers.trainer:Trainer", uses="_tr_loss _total_loss_scalar _globalstep_last_logged"),
            Names("transformers.trainer:Trainer", uses="_initial_global_step", since=(5, 27)),
        ),
        checked_by=(Feature.TRAINER,),
    ),
    Entry(
        "Only the writer uploads to the Hub.",
        if_wrong="Every group would upload.",
        files="integrations/hf/trainer_hub.py",
        names=(Names("transformers.trainer:Trainer", calls="_push_from_checkpoint _finish_current_push"),),
        checked_by=(Feature.HUB,),
    ),
    Entry(
        "Accelerate lists its optimizers.",
        if_wrong="A save would fail.",
        files="integrations/accelerate.py integrations/common/sharding.py",
        names=(Names("accelerate.accelerator:Accelerator", uses="_optimizers"),),
        checked_by=(Feature.TRAINER, Feature.ACCELERATE),
    ),
    Entry(
        "What Accelerate has prepared is replicated and registered.",
        if_wrong="A sharded model would not be replicated, or `prepare` would fail.",
        files="integrations/accelerate.py",
        names=(
            Names(
                "accelerate.accelerator:Accelerator",
                calls="_prepare_fsdp2 _prepare_deepspeed",
                uses="_models _schedulers _is_accelerate_prepared",
            ),
        ),
        checked_by=(Feature.ACCELERATE,),
    ),
    Entry(
        "DeepSpeed's record of offloaded gradients is cleared.",
        if_wrong="A group that stands in would count a gradient twice.",
        files="integrations/hf/zero_partitions.py",
        names=(
            Names(
                "deepspeed.runtime.zero.stage_1_and_2:DeepSpeedZeroOptimizer",
                uses="_offload_accumulated_param_ids _offload_partition_only_param_ids",
                since=(0, 20),
            ),
        ),
        checked_by=(Feature.DEEPSPEED,),
    ),
    Entry(
        "Our strategy runs further micro-batches through Lightning's hooks, and sets its loops to the run's step.",
        if_wrong="A recovery would fail, or leave the loop at another step than the run's.",
        files="tools/autopatch/lightning_trainer.py integrations/lightning.py"
        " integrations/pl/checkpoints.py integrations/pl/entry.py"
        " integrations/pl/interruption.py integrations/pl/loaders.py"
        " integrations/pl/logs.py integrations/pl/manual.py integrations/pl/plateau.py"
        " integrations/pl/progress.py integrations/pl/steps.py"
        " integrations/pl/strategy.py",
        names=(
            Names(
                "lightning.pytorch.trainer.trainer:Trainer",
                uses="_checkpoint_connector _data_connector _logger_connector",
            ),
            Names("lightning.pytorch.trainer.call", has="_call_callback_hooks _call_lightning_module_hook"),
            Names(
                "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector",
                uses="_ckpt_path _loaded_checkpoint",
            ),
            Names("lightning.pytorch.trainer.connectors.data_connector", has="_request_dataloader"),
            Names(
                "lightning.pytorch.trainer.connectors.data_connector:_DataConnector",
                has="_prepare_dataloader _requires_distributed_sampler",
            ),
            Names(
                "lightning.pytorch.trainer.connectors.logger_connector.logger_connector:_LoggerConnector",
                uses="_callback_metrics",
            ),
            Names(
                "lightning.pytorch.trainer.connectors.logger_connector.result:_ResultMetric",
                uses="_forward_cache",
            ),
            Names(
                "lightning.pytorch.loops.fit_loop:_FitLoop",
                uses="_data_fetcher _data_source _combined_loader_states_to_load",
            ),
            Names(
                "lightning.pytorch.loops.training_epoch_loop:_TrainingEpochLoop",
                has="_build_kwargs _num_ready_batches_reached _should_accumulate _should_check_val_fx",
                uses="_batches_that_stepped _results",
            ),
            Names("lightning.pytorch.loops.evaluation_loop:_EvaluationLoop", uses="_module_mode"),
            Names(
                "lightning.pytorch.loops.training_epoch_loop:_TrainingEpochLoop",
                uses="_val_check_time_interval",
            ),
            Names("lightning.pytorch.core.module:LightningModule", has="_on_before_batch_transfer"),
            Names("lightning.pytorch.core.optimizer", has="_MockOptimizer"),
            Names(
                "lightning.pytorch.strategies.ddp:DDPStrategy",
                has="_configure_launcher",
                calls="_setup_model",
                uses="_ddp_kwargs _forward_redirection _layer_sync",
            ),
            Names(
                "lightning.pytorch.callbacks.model_checkpoint:ModelCheckpoint",
                uses="_enable_version_counter _last_checkpoint_saved _last_global_step_saved"
                " _defer_save_until_validation",
            ),
            Names("lightning.pytorch.loggers.utilities", has="_log_hyperparams"),
        ),
        checked_by=(Feature.LIGHTNING,),
    ),
    Entry(
        "All groups use one version of a logger's folder, and the CSV file is written at every step.",
        if_wrong="The start would fail, or a failure would lose rows of the log.",
        files="integrations/pl/log_versions.py integrations/pl/logs.py",
        names=(
            Names("lightning.fabric.loggers.csv_logs:CSVLogger", uses="_version _flush_logs_every_n_steps"),
            Names("lightning.fabric.loggers.tensorboard:TensorBoardLogger", uses="_version"),
        ),
        checked_by=(Feature.LIGHTNING, Feature.FABRIC),
    ),
    Entry(
        "Weights are restored within a batch without disturbing autograd.",
        if_wrong="The first recovery would fail.",
        files="integrations/pl/manual.py",
        names=(Names("torch.autograd", has="_unsafe_preserve_version_counter"),),
        checked_by=(Feature.MANUAL_OPTIMIZATION,),
    ),
    Entry(
        "A save counts only when the plugin's thread has finished it.",
        if_wrong="The first save would fail.",
        files="integrations/pl/checkpoints.py",
        names=(
            Names(
                "lightning.pytorch.plugins.io.async_plugin:AsyncCheckpointIO",
                has="_ensure_setup",
                uses="_executor _error",
            ),
        ),
        checked_by=(Feature.ASYNC_CHECKPOINTS,),
    ),
    Entry(
        "The settings of `ModelParallelStrategy` are read.",
        if_wrong="The start or the first save would fail.",
        files="integrations/lightning.py",
        names=(
            Names(
                "lightning.pytorch.strategies.model_parallel:ModelParallelStrategy",
                uses="_tensor_parallel_size _save_distributed_checkpoint",
            ),
        ),
        checked_by=(Feature.MODEL_PARALLEL,),
    ),
    Entry(
        "Our strategy starts, builds loaders and saves as Fabric's own does.",
        if_wrong="The start, a stand-in or a save would fail.",
        files="integrations/fabric.py integrations/lightning.py"
        " integrations/pl/fabric_checkpoints.py integrations/pl/loaders.py"
        " integrations/pl/strategy.py",
        names=(
            Names(
                "lightning.fabric.strategies.ddp:DDPStrategy", has="_configure_launcher", uses="_ddp_kwargs"
            ),
            Names("lightning.fabric.strategies.strategy:Strategy", has="_convert_stateful_objects_in_state"),
            Names("lightning.fabric.fabric:Fabric", has="_get_distributed_sampler"),
            Names("lightning.fabric.utilities.data", has="_update_dataloader _auto_add_worker_init_fn"),
        ),
        checked_by=(Feature.FABRIC,),
    ),
    Entry(
        "GRPO's prompts are split among the groups, and a restarted group generates new completions.",
        if_wrong="Groups would train on the same prompts, or on stale completions.",
        files="rl/trl.py",
        names=(
            Names(
                "trl.trainer.grpo_trainer:GRPOTrainer",
                has="_get_train_sampler _prepare_inputs",
                uses="_buffered_inputs",
            ),
        ),
        checked_by=(Feature.GRPO,),
    ),
    Entry(
        "TorchRL's collectors pull the published weights.",
        if_wrong="They would keep their first weights.",
        files="rl/torchrl/scheme.py",
        names=(
            Names(
                "torchrl.weight_update.weight_sync_schemes:WeightSyncScheme",
                calls="_init_on_sender_impl _init_on_receiver_impl _setup_connection_and_weights_on_receiver_impl",
            ),
        ),
        checked_by=(Feature.TORCHRL_WEIGHTS,),
    ),
    Entry(
        "A TorchRL loss clamps its temperature when that is read, so every group reads it.",
        if_wrong="The groups' temperatures can differ, which the digests detect.",
        files="rl/torchrl/learner.py",
        names=(Names("torchrl.objectives.sac:SACLoss", has="_alpha"),),
    ),
    Entry(
        "OpenRLHF builds no process group with its vLLM engines.",
        if_wrong="It would build one that does not survive a failure.",
        files="rl/openrlhf.py",
        names=(Names("openrlhf.trainer.ray.ppo_actor:ActorPPOTrainer", calls="_init_vllm_sync_group"),),
        checked_by=(Feature.OPENRLHF,),
    ),
    Entry(
        "torch's own reconfigurable backends are used where it has them.",
        if_wrong="Selecting such a backend fails.",
        files="core/communicators/reconfigurable/handles.py scripting/torchft_api/process_group/reconfigure.py",
        marks="_C _distributed_c10d",
    ),
    Entry(
        "The command line lists its own options, the GPU check looks for contexts, and NIXL is used through its"
        " bindings.",
        if_wrong="The command or the transport fails at its start.",
        files="tools/commands/run_arguments.py gpu_check/rates.py lighthouse/common/command_line.py"
        " core/state/transport/nixl.py",
        names=(Names("argparse:ArgumentParser", uses="_actions _option_string_actions"),),
        marks="_C _cuda_hasPrimaryContext _bindings",
    ),
)

INTERFACES = (
    Entry(
        "Our mixin overrides these public methods, and reads these settings.",
        if_wrong="Our part of them would not run.",
        files="integrations/hf/trainer_hub.py integrations/transformers.py",
        names=(
            Names(
                "transformers.trainer:Trainer",
                has="create_accelerator_and_postprocess evaluate get_total_train_batch_size predict save_model train"
                " init_hf_repo push_to_hub is_world_process_zero log",
            ),
            Names("accelerate.accelerator:Accelerator", has="is_fsdp2 parallelism_config"),
        ),
        checked_by=(Feature.TRAINER,),
    ),
    Entry(
        "Our `Accelerator` overrides these public methods, and reads these settings.",
        if_wrong="Our part of them would not run.",
        files="integrations/accelerate.py",
        names=(
            Names(
                "accelerate.accelerator:Accelerator",
                has="accumulate backward check_trigger end_training gather get_tracker init_trackers is_main_process"
                " load_state log main_process_first no_sync num_processes on_main_process"
                " optimizer_step_was_skipped prepare_data_loader prepare_model prepare_optimizer prepare_scheduler"
                " print process_index reduce register_for_checkpointing save save_model save_state set_trigger"
                " skip_first_batches unscale_gradients wait_for_everyone is_fsdp2 parallelism_config",
            ),
        ),
        checked_by=(Feature.ACCELERATE,),
    ),
    Entry(
        "The adapter calls, overrides or reads these. Its imports and config keys are checked too. A new field of"
        " `Optim.Config` may add state that changes in each step.",
        if_wrong="The job would fail later, or a restarted group would lack that state.",
        files="titan/v04/config.py titan/v04/port.py titan/v04/trainer.py titan/v04/version_0_4.py"
        " titan/v04/version_0_5.py",
        names=(
            Names("torchtitan.train", has="main", since=(0, 4)),
            Names("torchtitan.train:ConfigLoader", has="load", since=(0, 4)),
            Names(
                "torchtitan.trainer:Trainer",
                has="train_step(data_iterator) microbatch_generator(data_iterable) should_continue_training close"
                " engine_cls(config)",
                uses="engine dataloader validator metrics_processor gradient_accumulation_steps num_pp_microbatches",
                since=(0, 4),
            ),
            Names("torchtitan.training_engine", has="ForwardBackwardResult(loss,loss_metrics)", since=(0, 4)),
            Names(
                "torchtitan.training_engine:TrainingEngine",
                has="initialize"
                " forward_backward(microbatch_groups,global_loss_token_counts,global_routing_token_counts)"
                " optim_step load_checkpoint save_checkpoint(last_step) state_dict load_state_dict(state_dict)",
                uses="device model_parts optim checkpointer parallelism_context num_completed_steps ntokens_seen loss"
                " model_config pp_has_last_stage sdc_replayer",
                since=(0, 4),
            ),
            Names(
                "torchtitan.components.optim:Optim",
                has="zero_grad",
                uses="optimizers lr_schedulers ema gradient_clipper",
                since=(0, 4),
            ),
            Names("torchtitan.components.optim:EMA", has="step(current_step)", since=(0, 4)),
            Names("torchtitan.components.optim.optim:GradientClipper", has="clip_grad_norm_", since=(0, 4)),
            Names("torchtitan.components.data", has="GrainDataLoader(dp_world_size,dp_rank)", since=(0, 4)),
            Names("torchtitan.components.data.loader:BaseDataLoader", has="close", since=(0, 4)),
            Names("torchtitan.components.data.sources", has="pickle", since=(0, 4)),
            Names(
                "torchtitan.components.checkpointer:BaseCheckpointManager",
                has="load(step) save(curr_step,last_step) maybe_wait_for_staging",
                uses="folder interval states save_future exclude_from_loading purge_queue",
                since=(0, 4),
            ),
            Names("torchtitan.components.validator:BaseValidator", has="should_validate(step)", since=(0, 4)),
            Names("torchtitan.observability.sdc_replayer:SDCReplayer", has="reset_schedule", since=(0, 4)),
            Names("torchtitan.models.llama3", has="build_model_config(seq_len,parallelism)", since=(0, 4)),
            Names(
                "torchtitan.observability.metrics:MetricsProcessor",
                uses="step_last_log data_loading_times ntokens_since_last_log",
                since=(0, 4),
            ),
            Names(
                "torchtitan.observability.metrics",
                has="TensorBoardLogger(log_dir,tag) WandBLogger(log_dir,config_dict,tag)",
                since=(0, 4),
            ),
            Names(
                "torchtitan.distributed.utils",
                has="set_pg_timeouts(timeout,parallelism_context)",
                since=(0, 4),
            ),
            Names(
                "torchtitan.components.data.types:TrainingMicrobatch",
                uses="loss_token_counts routing_token_counts",
                since=(0, 4),
            ),
            Names("torchtitan.components.optim.lr_scheduler:_HostLRScheduler", uses="host_lrs", since=(0, 4)),
            Names(
                "torchtitan.components.optim:Optim.Config",
                only_fields="optimizer lr_scheduler ema max_norm gradient_clipper enable_cuda_graph enable_accelerator_graph",
                since=(0, 4),
            ),
            Names(
                "torchtitan.observability.metrics:MetricsProcessor",
                has="log(step,global_avg_loss,global_max_loss,extra_metrics)",
                since=(0, 4),
                before=(0, 5),
            ),
            Names(
                "torchtitan.observability.metrics:MetricsProcessor",
                has="log_async(step,extra_metrics)",
                since=(0, 5),
            ),
            Names("torchtitan.components.loss", has="combine_loss_metrics", since=(0, 5)),
            Names("torchtitan.training_engine", has="ForwardBackwardResult(num_flops)", since=(0, 5)),
            Names("torchtitan.training_engine:TrainingEngine", uses="flops_estimator", since=(0, 5)),
        ),
        checked_by=(Feature.UNTESTED_TITAN,),
    ),
)
