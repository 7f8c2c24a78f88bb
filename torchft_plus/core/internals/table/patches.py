"""Where we replace another package's code or settings, for good or within a block."""

from torchft_plus.core.internals.entry import Entry, Feature, Names

LASTING_PATCHES = (
    Entry(
        "Without our launcher, `sys.exit` is wrapped on import, because Python does not tell exit handlers the status.",
        if_wrong="A failure after the Manager's shutdown is not logged as a crash, so the run counts as finished."
        " After `sys.exit(0)`, the autosaves stay.",
        files="core/manager/end/exit_report.py",
        names=(Names("sys", has="exit"),),
        marks="frames",
    ),
    Entry(
        "`Logger.callHandlers` is wrapped, so that the script's log handlers never run on the threads that send"
        " heartbeats.",
        if_wrong="A handler that blocks can make a healthy group look dead.",
        files="lighthouse/common/queued_logging.py",
        names=(Names("logging:Logger", calls="callHandlers"),),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
    ),
    Entry(
        "The start of loader workers and of torch's checkpoint process is wrapped, so that they outlive a signal"
        " to all processes. `terminate` tells them that the signal is their rank's. In a worker, `Popen` unblocks the"
        " signals again. A fork server that has started earlier is replaced.",
        if_wrong="A signal to all processes can end the group before it has saved.",
        files="core/process/worker_signals.py",
        names=(
            Names("torch.utils.data._utils.signal_handling", has="_set_worker_signal_handlers"),
            Names("torch.utils.data._utils.worker", has="_worker_loop"),
            Names(
                "torch.distributed.checkpoint._async_process_executor:_AsyncCheckpointProcess",
                has="_checkpointing_subprocess",
            ),
            Names("multiprocessing.process:BaseProcess", has="start", uses="_target _popen"),
            Names("multiprocessing.popen_fork:Popen", has="terminate"),
            Names("multiprocessing.context:SpawnProcess", has="_start_method"),
            Names("multiprocessing.forkserver", has="_forkserver"),
            Names(
                "multiprocessing.forkserver:ForkServer",
                uses="_lock _forkserver_pid _forkserver_address _forkserver_alive_fd",
            ),
            Names("subprocess:Popen", has="__init__"),
        ),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
    ),
    Entry(
        "A loader's iterator gets a `multiprocessing_context` whose workers see the virtual rank. It keeps the start"
        " method, and a fork server also imports our modules. The calling frame tells the iterator from other code.",
        if_wrong="A dataset that splits itself in its workers gives all groups the same samples. The comparison of"
        " batches looks for that.",
        files="core/data/copies/identity.py",
        names=(
            Names("torch.utils.data.dataloader", has="_BaseDataLoaderIter"),
            Names("torch.utils.data.dataloader:DataLoader", has="multiprocessing_context"),
            Names("multiprocessing.forkserver", has="_forkserver"),
            Names("multiprocessing.forkserver:ForkServer", uses="_preload_modules"),
            Names(
                "torch.utils.data.dataloader:_MultiProcessingDataLoaderIter",
                uses="multiprocessing_context Process",
            ),
        ),
        checked_by=(Feature.LOADERS,),
        marks="frames",
    ),
    Entry(
        "`Thread.start` is wrapped, to notice a loader that reads on a thread of its own.",
        if_wrong="That thread's changes to the loader are taken for the script's, and are repeated on the copies for"
        " other ranks.",
        files="core/process/started_threads.py",
        names=(Names("threading:Thread", has="start"),),
        checked_by=(Feature.LOADERS,),
    ),
    Entry(
        "Methods named `set_...` of a loader's parts are wrapped in their class, so that their calls can be"
        " repeated on a copy.",
        if_wrong="A group that stands in reads other data. The comparison of batches stops that if it sees it.",
        files="core/data/copies/changes.py",
        marks="_record_setters()",
    ),
    Entry(
        "Our copy of a `DataLoader` gets a collator and a worker set-up that wrap the script's, to seed batches"
        " and to carry a stream's state.",
        if_wrong="Batches could not be repeated after a failure.",
        files="scripting/loaders/indexed/by_index.py scripting/loaders/streams/dataset_state.py",
        names=(Names("torch.utils.data.dataloader:DataLoader", uses="collate_fn worker_init_fn"),),
        checked_by=(Feature.LOADERS,),
    ),
    Entry(
        "In loader workers, a Hugging Face stream's `__iter__` forgets a loaded state after one pass.",
        if_wrong="Each later epoch would begin in the middle of the data.",
        files="core/data/streams/hugging_face.py",
        names=(
            Names(
                "datasets.iterable_dataset:IterableDataset",
                has="__iter__ load_state_dict set_epoch",
                uses="_starting_state_dict",
            ),
        ),
        checked_by=(Feature.HF_STREAMS,),
        marks="worker_init_fn",
    ),
    Entry(
        "In a TorchTitan run with `skip_data`, a loader's fetchers return an error as a batch and restart a finished"
        " generator, and Grain's indexed sources are moved past a row that raises.",
        if_wrong="A skip would not get past such a row, and the run would stop there again.",
        files="core/data/streams/dropping.py",
        names=(
            Names("torch._utils", has="ExceptionWrapper"),
            Names("torch.utils.data.dataloader", has="_DatasetKind"),
            Names("torch.utils.data.dataloader:_DatasetKind", has="create_fetcher"),
            Names("torch.utils.data.dataloader:DataLoader", uses="worker_init_fn _iterator"),
            Names("torch.utils.data.dataloader:_SingleProcessDataLoaderIter", uses="_dataset_fetcher"),
            Names("torch.utils.data._utils.fetch:_IterableDatasetFetcher", has="fetch", uses="dataset_iter"),
            Names("grain._src.python.dataset.dataset:DatasetIterator", uses="_parents"),
            Names(
                "grain._src.python.dataset.transformations.prefetch:PrefetchDatasetIterator",
                uses="_map_parent _next_buffered_index _buffer",
            ),
        ),
        marks="walk",
    ),
    Entry(
        "The shuffle stage of a Hugging Face stream is replaced by one with the same order and an exact state. It"
        " first tests itself against the installed library.",
        if_wrong="The stock stage stays, and a recovery reads the stream again to find its place.",
        files="core/data/streams/exact_shuffle.py",
        names=(
            Names("datasets.iterable_dataset", has="ExamplesIterable"),
            Names("datasets.iterable_dataset:IterableDataset", uses="_ex_iterable"),
            Names("datasets.iterable_dataset:BufferShuffledExamplesIterable", uses="ex_iterable"),
        ),
        checked_by=(Feature.HF_STREAMS,),
        falls_back=True,
        marks="__class__ _iter_arrow",
    ),
    Entry(
        "With updates or an autosave, `load_state_dict` of torch's optimizers and schedulers first notes the"
        " values with which they were built.",
        if_wrong="A changed learning rate is overwritten by the loaded one without a message.",
        files="core/manager/start/fixed_settings.py",
        names=(Names("torch.optim.optimizer:Optimizer", has="load_state_dict"),),
    ),
    Entry(
        "Until the first step, torch's distributed checkpoint loader also accepts names with the wrapper's `module.` prefix.",
        if_wrong="Loading such a checkpoint fails with torch's error about a missing key.",
        files="migrations/prefixed_checkpoints.py",
        names=(
            Names(
                "torch.distributed.checkpoint.state_dict",
                has="_load_model_state_dict _load_optim_state_dict _iterate_valid_model_state _get_fqns",
            ),
            Names("torch.distributed.checkpoint.default_planner:DefaultLoadPlanner", has="create_local_plan"),
        ),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
    ),
    Entry(
        "The paths under which stored pickles name a few of our classes get stand-in modules, which have only those classes.",
        if_wrong="Such a pickle fails to load with an import error.",
        files="lighthouse/migrations/pickles.py",
        names=(Names("sys", has="modules"),),
    ),
    Entry(
        "On request, `import torchft` gives this package, also in spawned processes.",
        if_wrong="The import fails, or finds the real torchft.",
        files="compat/__main__.py compat/alias.py compat/spawned.py",
        names=(
            Names("sys", has="meta_path modules argv"),
            Names("multiprocessing.spawn", has="get_preparation_data"),
        ),
    ),
    Entry(
        "A rank that is forked from a warm process gets the arguments and the main module of a cold start.",
        if_wrong="The rank fails before the script begins.",
        files="core/launch/host/zygote.py",
        names=(
            Names("sys", has="argv orig_argv modules"),
            Names("runpy", has="_run_module_as_main"),
        ),
        marks="__builtins__",
    ),
    Entry(
        "In a local run, `init_process_group` finds the group's store already listening on loopback.",
        if_wrong="The store listens on all interfaces, as the stock job's does.",
        files="core/process/loopback_store.py",
        names=(
            Names("sys", has="meta_path"),
            Names("torch.distributed.rendezvous", has="_create_c10d_store"),
        ),
    ),
    Entry(
        "With `copy_code`, `open` and the source loader read the version's copies of the project's files, and an"
        " audit hook notes outputs.",
        if_wrong="A read that bypasses them, as native code does, sees the project's current file.",
        files="core/launch/updates/version_site.py",
        names=(
            Names("sys", has="addaudithook path_hooks modules"),
            Names("builtins", has="open"),
            Names("_io", has="open"),
            Names("tokenize", has="_builtin_open"),
            Names("_imp", has="_fix_co_filename"),
            Names("importlib.machinery:SourceFileLoader", has="get_code"),
        ),
    ),
    Entry(
        "The trainer's own optimizers, schedulers, clipper, EMA, checkpointer, validator and metrics get methods"
        " that wait for the vote or for the writer's role. Their classes stay as they are.",
        if_wrong="An update, a save or a log line would happen for a step that was not committed.",
        files="titan/stock/checkpoints.py titan/stock/mixin.py titan/stock/port.py titan/v04/port.py"
        " titan/v04/version_0_5.py titan/stock/validator.py",
        names=(
            Names("torchtitan.components.checkpoint:CheckpointManager", has="load save", before=(0, 3)),
            Names("torchtitan.components.checkpointer:BaseCheckpointManager", has="load save", since=(0, 4)),
            Names("torchtitan.components.optim:EMA", has="step", since=(0, 4)),
            Names("torchtitan.components.optim.optim:GradientClipper", has="clip_grad_norm_", since=(0, 4)),
            Names(
                "torchtitan.components.validator:BaseValidator", has="should_validate validate", since=(0, 4)
            ),
            Names(
                "torchtitan.observability.metrics:MetricsProcessor", has="log", since=(0, 4), before=(0, 5)
            ),
            Names("torchtitan.observability.metrics:MetricsProcessor", has="log_async flush", since=(0, 5)),
        ),
        checked_by=(Feature.TITAN,),
        marks="put init_weights _purge_stale_checkpoints",
    ),
    Entry(
        "TorchTitan's entry point gets our configuration instead of parsing the command line, and a loader for"
        " virtual ranks.",
        if_wrong="TorchTitan would reject the command line.",
        files="titan/v02/trainer.py titan/v03/trainer.py titan/v04/trainer.py",
        names=(
            Names("torchtitan.train", has="ConfigManager", before=(0, 4)),
            Names("torchtitan.train", has="ConfigLoader", since=(0, 4)),
        ),
        checked_by=(Feature.TITAN,),
        marks="dataloader",
    ),
    Entry(
        "TorchTitan writes the cursor of a Hugging Face stream as JSON instead of a pickle.",
        if_wrong="Another group could not continue the stream.",
        files="titan/v04/loader_state.py",
        names=(Names("torchtitan.components.data.sources", has="pickle", since=(0, 4)),),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "Without a GPU, TorchTitan gets a CPU device, plain attention, and replacements for the kernels and"
        " collectives that CPUs lack.",
        if_wrong="The job fails at its start or in its first step, as the stock job does on CPUs.",
        files="titan/cpu.py titan/v03/config.py titan/v04/attention.py",
        names=(
            Names("torch", has="histc"),
            Names("torch._utils", has="_get_available_device_type _get_device_module"),
            Names("torch.distributed", has="all_to_all"),
            Names("torch.distributed.fsdp:FSDPModule", has="set_gradient_divide_factor"),
            Names("torch.profiler:profile", has="__init__"),
            Names("torchtitan.models.moe.utils", has="generate_permute_indices", before=(0, 3)),
        ),
        marks="Library forward use_plain_attention() _use_plain_attention() build_attention_metadata _owner"
        " _process_aux",
    ),
    Entry(
        "An attention with QK clipping keeps a running maximum in a buffer, instead of a list of each forward's.",
        if_wrong="Groups that use QK clipping would diverge, which the digests detect.",
        files="titan/training/batch_statistics.py",
        names=(
            Names(
                "torchtitan.models.kimi_k2_7.qk_clip:QKClipFlexInnerAttention",
                uses="max_attention_logits_H",
                since=(0, 4),
            ),
        ),
        checked_by=(Feature.TITAN,),
        falls_back=True,
    ),
    Entry(
        "TorchTitan gets a stub if triton is missing, `set_timeout` on an older torch, and FlashAttention 2 if a"
        " later one is not installed.",
        if_wrong="TorchTitan fails where it needs the missing part, as the stock job does.",
        files="titan/cpu.py",
        names=(
            Names("torch.distributed.distributed_c10d", has="_set_pg_timeout", before=(2, 14)),
            Names("torchtitan.tools.utils", has="get_cuda_flash_attention_impl", since=(0, 4)),
        ),
        checked_by=(Feature.TITAN,),
        falls_back=True,
        marks="modules set_timeout",
    ),
    Entry(
        "With torchtitan 0.2 and 0.3, torch may cache compiled layers that choose their attention kernel. On a GPU host,"
        " the zygote hashes torch and triton for the compiler's caches.",
        if_wrong="A restarted rank takes longer to compile.",
        files="titan/compiler.py",
        names=(
            Names("torch._inductor.config", has="unsafe_marked_cacheable_functions"),
            Names("torch._inductor.codecache", has="torch_key"),
            Names("torch.nn.attention", has="_backend_from_string _sdpa_kernel"),
        ),
        marks="triton_key",
    ),
    Entry(
        "Under TorchTitan's own torchft experiment, the engine is found on the heap, and keeps the step that"
        " DiLoCo has loaded.",
        if_wrong="A restarted group counts its steps from 1 again.",
        files="scripting/watch/stock_titan.py",
        names=(
            Names(
                "torchtitan.training_engine:TrainingEngine", has="optim_step load_state_dict", since=(0, 4)
            ),
        ),
    ),
    Entry(
        "The trainer object and its accelerator get methods that run the step through the Manager, and that count"
        " tokens and operations for the whole job.",
        if_wrong="Gradients would not be averaged over the groups, or the counts would cover one group.",
        files="integrations/hf/trainer_steps.py integrations/hf/trainer_totals.py"
        " integrations/transformers.py",
        names=(
            Names(
                "transformers.trainer:Trainer",
                calls="training_step get_batch_samples get_train_dataloader floating_point_ops store_flos"
                " _track_num_input_tokens",
            ),
            Names("accelerate.accelerator:Accelerator", has="backward prepare_optimizer wait_for_everyone"),
        ),
        checked_by=(Feature.TRAINER,),
        marks="_replace_methods()",
    ),
    Entry(
        "Accelerate's shard of a stream gets a subclass that passes the stream's state on.",
        if_wrong="A recovery reads the stream again to find its place.",
        files="integrations/hf/virtual_loaders.py",
        marks="__class__",
    ),
    Entry(
        "If the groups have chosen different output folders, the framework's setting is changed to the first"
        " writer's.",
        if_wrong="A later writer puts its output into another folder.",
        files="integrations/common/shared_folders.py",
        marks="_replace()",
    ),
    Entry(
        "The Manager's methods that tell the step note whether the script calls them, which shows that its loop"
        " follows the run's step.",
        if_wrong="A restarted group with its own counter trains on after the others have finished, or the run ends with"
        " one needless step that no group applies.",
        files="integrations/common/step_counter.py",
        marks="_notice_script_calls() frames walk",
    ),
    Entry(
        "The DeepSpeed engine steps only after the vote, and saves only in the writer's group.",
        if_wrong="Each group would apply its own gradient.",
        files="integrations/hf/deepspeed.py",
        names=(
            Names(
                "deepspeed.runtime.engine:DeepSpeedEngine",
                has="step save_checkpoint",
                calls="allreduce_gradients",
            ),
        ),
        checked_by=(Feature.DEEPSPEED,),
    ),
    Entry(
        "The trainer's own connectors and loops ask our strategy which checkpoint to load, which data to read,"
        " and when to leave a validation.",
        if_wrong="A restarted group would load or read something other than the run's.",
        files="integrations/pl/checkpoints.py integrations/pl/interruption.py"
        " integrations/pl/loaders.py integrations/pl/plateau.py"
        " integrations/pl/strategy.py",
        names=(
            Names(
                "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector",
                has="_select_ckpt_path resume_start restore_model restore_optimizers_and_schedulers",
            ),
            Names("lightning.pytorch.trainer.connectors.data_connector:_DataConnector", has="prepare_data"),
            Names("lightning.pytorch.trainer.connectors.data_connector:_DataLoaderSource", has="dataloader"),
            Names("lightning.pytorch.loops.fit_loop:_FitLoop", has="run"),
            Names("lightning.pytorch.loops.evaluation_loop:_EvaluationLoop", has="run"),
            Names(
                "lightning.pytorch.loops.training_epoch_loop:_TrainingEpochLoop", has="update_lr_schedulers"
            ),
        ),
        checked_by=(Feature.LIGHTNING,),
        marks="_launch()",
    ),
    Entry(
        "`ModelCheckpoint` asks our strategy whether a name is taken. Other strategies are not affected.",
        if_wrong="Groups would disagree about suffixes such as `-v1`.",
        files="integrations/pl/file_names.py",
        names=(Names("lightning.pytorch.callbacks.model_checkpoint:ModelCheckpoint", calls="file_exists"),),
        checked_by=(Feature.LIGHTNING,),
    ),
    Entry(
        "The Fabric object prepares loaders for virtual ranks, and its `rank_zero_first` covers all groups.",
        if_wrong="All groups would read the same samples.",
        files="integrations/fabric.py",
        names=(Names("lightning.fabric.fabric:Fabric", calls="_setup_dataloader", has="rank_zero_first"),),
        checked_by=(Feature.FABRIC,),
    ),
    Entry(
        "A TorchRL trainer gets our collector, optimization step and source of batches. Its hooks are searched"
        " for target updates and for unsupported features.",
        if_wrong="Target networks would be updated for steps that were not committed.",
        files="rl/torchrl/trainer.py",
        names=(
            Names(
                "torchrl.trainers.trainers:Trainer",
                calls="_process_optim_batch_hook",
                has="_post_loss_hook _post_steps_hook _has_checkpoint_destination",
                uses="collector optimization_stepper _optimizer_ops _post_optim_ops _post_steps_ops _process_loss_ops",
            ),
        ),
        checked_by=(Feature.TORCHRL_TRAINER,),
        marks="walk",
    ),
    Entry(
        "With `--patch-trainers` and under `verify`, an import hook applies the following patches when their"
        " modules are imported. In any local run, it keeps the group's store on loopback.",
        if_wrong="A Python that ignores `PYTHONPATH` trains without fault tolerance, and never joins the run.",
        files="tools/startup/sitecustomize.py",
        names=(Names("sys", has="meta_path"),),
        marks="exec_module",
    ),
    Entry(
        "Every Trainer of transformers gets our mixin. Every Trainer of Lightning gets our strategy, and counts"
        " the groups as nodes.",
        if_wrong="Each group would train alone.",
        files="tools/autopatch/hf_trainer.py tools/autopatch/lightning_trainer.py",
        names=(
            Names("transformers.trainer", has="Trainer"),
            Names(
                "lightning.pytorch.trainer.trainer:Trainer",
                has="fit num_nodes num_devices",
                uses="_accelerator_connector",
            ),
            Names("lightning.pytorch.trainer.trainer:_AcceleratorConnector", has="__init__"),
        ),
        checked_by=(Feature.PATCH_TRAINERS,),
        marks="__new__",
    ),
    Entry(
        "Accelerate's sizes describe the whole job, and `main_process_first` covers all groups.",
        if_wrong="A script would derive its batch or its schedule from one group's size.",
        files="tools/autopatch/accelerate_state.py tools/autopatch/going_first.py",
        names=(
            Names(
                "accelerate.state:PartialState",
                has="main_process_first local_main_process_first",
                uses="num_processes process_index",
            ),
            Names("transformers.training_args:TrainingArguments", has="main_process_first"),
        ),
        checked_by=(Feature.PATCH_TRAINERS,),
        marks="patch()",
    ),
    Entry(
        "ms-swift's default accumulation and axolotl's number of steps are computed with the size of the whole"
        " job.",
        if_wrong="The batch or the schedule would differ from the stock job's.",
        files="tools/autopatch/job_size.py",
        names=(
            Names("swift.trainers.arguments", has="get_dist_setting", since=(0,)),
            Names("axolotl.utils.trainer", has="calculate_total_num_steps", since=(0,)),
        ),
        checked_by=(Feature.TOOLS,),
        marks="patch()",
    ),
    Entry(
        "A torchrun within a rank becomes that rank's one worker, and a child process shares its parent's store.",
        if_wrong="The tool would start too many workers, or fail because the port is taken.",
        files="core/process/nested_store.py core/process/nested_torchrun.py",
        names=(
            Names("torch.distributed.launcher.api", has="launch_agent"),
            Names("torch.distributed.rendezvous", has="_create_c10d_store"),
        ),
        checked_by=(Feature.PATCH_TRAINERS,),
    ),
    Entry(
        "Only under `verify`, loaders, modules, the backward, clipping and the trainers' steps are wrapped to"
        " record both jobs. A stock job that is cut short does not save, and an audit hook kills a writer in its"
        " save.",
        if_wrong="`verify` fails at its start, or reports a quantity as not compared.",
        files="core/recording/loops.py tools/autopatch/trainer_recording.py titan/recording.py"
        " core/manager/injected/verify_observer.py",
        names=(
            Names("torch", has="_disable_dynamo"),
            Names("torch.nn.modules.module:Module", has="__call__"),
            Names("torch.autograd", has="backward"),
            Names("torch.amp:GradScaler", has="update"),
            Names("torch.nn.utils", has="clip_grads_with_norm_"),
            Names("torch.nn.utils.clip_grad", has="_clip_grads_with_norm_"),
            Names("torch.utils.data._utils.fetch:_IterableDatasetFetcher", has="fetch"),
            Names("torch.utils.data._utils.fetch:_MapDatasetFetcher", has="fetch"),
            Names("transformers.trainer:Trainer", has="training_step _save_checkpoint _finalize_training"),
            Names(
                "lightning.pytorch.strategies.strategy:Strategy",
                has="training_step save_checkpoint remove_checkpoint",
            ),
            Names("lightning.pytorch.strategies.strategy:_ForwardRedirection", has="__call__"),
            Names("lightning.pytorch.trainer.trainer:_AcceleratorConnector", has="__init__"),
            Names(
                "torchtitan.training_engine:TrainingEngine",
                has="_non_pp_forward_backward_microbatch _pp_forward_backward_microbatch_group",
                since=(0, 4),
            ),
            Names("sys", has="addaudithook"),
        ),
        marks="around() _watch_titan() save on_train_end",
    ),
    Entry(
        "In the stock job of a rehearsal, the `SummaryWriter` of torch and of tensorboardX writes no event file.",
        if_wrong="The stock job's steps appear as a second run in TensorBoard.",
        files="core/recording/curves.py",
        marks="EventFileWriter",
    ),
)

SCOPED_PATCHES = (
    Entry(
        "While a loader is built or read, that thread sees the virtual rank in `torch.distributed`, `RANK` and"
        " `WORLD_SIZE`. Before the first step, its barriers cover all groups. The calling frame tells torch's own questions"
        " from the script's.",
        if_wrong="A dataset that learns its rank in another way gives all groups the same samples. The comparison of"
        " batches looks for that.",
        files="core/data/copies/identity.py",
        names=(
            Names("torch.distributed", has="get_rank get_world_size is_initialized barrier"),
            Names("torch.utils.data.dataloader", has="_get_distributed_settings"),
            Names("os:_Environ", has="__getitem__ __setitem__ __iter__"),
        ),
        checked_by=(Feature.LOADERS,),
        marks="_install() _uninstall() _of_default_group() attribute() _replace_attributes() frames",
    ),
    Entry(
        "In the same blocks, Accelerate has the virtual rank, and prepares the loader for it.",
        if_wrong="All groups would read the same samples.",
        files="integrations/hf/trainer_data.py integrations/hf/virtual_loaders.py",
        names=(
            Names(
                "accelerate.accelerator:Accelerator", has="process_index num_processes prepare_data_loader"
            ),
        ),
        checked_by=(Feature.TRAINER, Feature.ACCELERATE),
        marks="_overrides()",
    ),
    Entry(
        "In the same blocks, Trainer's arguments have the virtual rank.",
        if_wrong="All groups would read the same samples.",
        files="integrations/hf/trainer_data.py",
        names=(Names("transformers.training_args:TrainingArguments", has="process_index world_size"),),
        checked_by=(Feature.TRAINER,),
    ),
    Entry(
        "In the same blocks, Fabric has the virtual rank.",
        if_wrong="All groups would read the same samples.",
        files="integrations/pl/loaders.py",
        names=(Names("lightning.fabric.fabric:Fabric", has="global_rank world_size"),),
        checked_by=(Feature.FABRIC,),
    ),
    Entry(
        "While a thread loads a checkpoint, a failure of the storage fails the load, also where a library would take it for"
        " a missing file.",
        if_wrong="One read error could make a framework skip the optimizer's state or the random state.",
        files="core/manager/job/saves/hidden_errors.py",
        names=(
            Names("os.path", has="exists isdir isfile"),
            Names("torch", has="load"),
            Names("torch.distributed.checkpoint.filesystem:FileSystemReader", has="read_metadata"),
        ),
        marks="_install()",
    ),
    Entry(
        "A job without a checkpointer gets one for its last step, which TorchTitan's engine builds from another config.",
        if_wrong="Such a job would not start.",
        files="titan/v04/trainer.py",
        names=(Names("torchtitan.training_engine:TrainingEngine", uses="config", since=(0, 4)),),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "TorchTitan's checkpointer looks for its files through our storage layer.",
        if_wrong="One read error could make it pass over a checkpoint.",
        files="titan/stock/checkpoints.py",
        marks="_storage exists isdir isfile",
    ),
    Entry(
        "During a micro-batch of `loader.steps()`, FSDP2 reduces the gradients although the script has deferred"
        " that.",
        if_wrong="A deferred gradient would be scaled wrongly or lost.",
        files="core/reduce/fsdp_sync.py",
        names=(
            Names(
                "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup",
                has="post_backward",
                uses="reduce_grads all_reduce_grads",
            ),
            Names(
                "torch.distributed.fsdp._fully_shard._fsdp_state:FSDPStateContext", uses="is_last_backward"
            ),
        ),
        checked_by=(Feature.FSDP,),
    ),
    Entry(
        "From the first step until the Manager ends, DTensor adds the parts of a norm in a fixed order.",
        if_wrong="Groups on unlike nodes would clip by slightly different factors, and diverge.",
        files="core/reduce/ordered_norms.py",
        names=(
            Names(
                "torch.distributed.tensor._ops._math_ops:_NormPartial",
                has="_reduce_value _reduce_shard_value _pre_reduce_transform _post_reduce_transform",
            ),
            Names("torch.distributed.tensor.placement_types:Shard", has="_replicate_to_shard"),
        ),
        checked_by=(Feature.ORDERED_NORMS,),
    ),
    Entry(
        "In a process's first steps, a kernel in front of torch's collectives looks at each call and passes it"
        " on.",
        if_wrong="A pipeline, or a loss that gathers from other ranks, would go unnoticed.",
        files="scripting/watch/collective_calls.py",
        names=(
            Names("torch.library:Library", has="_destroy"),
            Names("torch._C", has="_dispatch_get_all_op_names _dispatch_keyset_full_after"),
        ),
        checked_by=(Feature.COLLECTIVES,),
    ),
    Entry(
        "In a process's first two steps, the backward and `group.WORLD` are wrapped, and the result of a"
        " collective has a tensor subclass that follows it into the loss.",
        if_wrong="A loss that covers one group instead of the job would go unnoticed.",
        files="scripting/watch/loss_collectives.py scripting/watch/value_flow.py",
        names=(
            Names("torch.autograd", has="_engine_run_backward _get_sequence_nr"),
            Names("torch.autograd.graph:Node", has="_sequence_nr", since=(2, 11)),
            Names("torch.distributed:group", has="WORLD"),
            Names("torch._dynamo.eval_frame", has="skip_code"),
        ),
        checked_by=(Feature.LOSS,),
        marks="__class__ _raw_saved_other",
    ),
    Entry(
        "While TorchTitan builds its model and its optimizers, a group without data parallelism has a loss mesh too.",
        if_wrong="Such a group would fail at its start if its model has QK clipping.",
        files="titan/v04/hooks.py",
        names=(
            Names(
                "torchtitan.distributed.parallelism_context:ParallelismContext",
                has="get_mesh get_optional_mesh(include_singleton_axes)",
                since=(0, 4),
            ),
        ),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "During a warm-up, a further micro-batch, a save or a load, the trainer's own objects skip"
        " what must happen only once, or get other settings.",
        if_wrong="Gradients would be cleared within a step, or a checkpoint would be skipped or pruned.",
        files="titan/stock/checkpoints.py titan/stock/mixin.py titan/stock/port.py titan/v04/port.py"
        " titan/v04/version_0_5.py titan/training/disk.py titan/training/session.py titan/stock/added_checkpoints.py",
        names=(
            Names("torchtitan.components.optim:Optim", has="zero_grad", since=(0, 4)),
            Names(
                "torchtitan.training_engine:TrainingEngine",
                calls="_preprocess_microbatch_groups",
                since=(0, 4),
            ),
            Names(
                "torchtitan.training_engine:TrainingEngine", uses="_forward_backward_num_flops", since=(0, 5)
            ),
            Names(
                "torchtitan.training_engine:TrainingEngine",
                uses="sdc_replayer loss garbage_collector",
                since=(0, 4),
            ),
            Names(
                "torchtitan.components.checkpointer:BaseCheckpointManager",
                uses="interval keep_latest_k states exclude_from_loading folder",
                since=(0, 4),
            ),
            Names("torchtitan.observability.metrics:MetricsProcessor", has="should_log", since=(0, 4)),
            Names("torchtitan.train:Trainer", has="forward_backward_step", before=(0, 3)),
            Names("torchtitan.trainer:Trainer", has="forward_backward_step", since=(0, 3), before=(0, 4)),
        ),
        checked_by=(Feature.TITAN,),
        marks="step run gradient_accumulation_steps expects_head is_chosen async_mode",
    ),
    Entry(
        "TorchTitan's engine gets the whole job's loss. In a step that is not finite, and that a user's code may skip,"
        " torchtitan's assertion is turned off, because the Manager withholds the update.",
        if_wrong="Such a step would end all groups without a save.",
        files="titan/training/trainer_step.py titan/v04/backward.py",
        names=(
            Names("torch", has="_assert_async"),
            Names("torchtitan.training_engine:TrainingEngine", uses="loss", since=(0, 4)),
        ),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "While a trainer's own state is read or loaded for a returning group, the data loader and the stock containers"
        " have none. The engine notes its extra states, which TorchTitan drops if checkpoints are disabled.",
        if_wrong="A returning group would lack such state, or load another group's position in the data.",
        files="titan/stock/user_state.py titan/v04/trainer.py",
        names=(
            Names(
                "torchtitan.training_engine:TrainingEngine",
                has="state_dict load_state_dict _initialize_checkpointer(extra_states)",
                since=(0, 4),
            ),
        ),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "For a returning group, Lightning's checkpoint hooks run on a checkpoint that stays in memory and gathers no tensor.",
        if_wrong="A returning group would lack what `on_load_checkpoint` restores, and stay out.",
        files="integrations/pl/checkpoint_hooks.py",
        names=(
            Names("lightning.pytorch.trainer.trainer:Trainer", uses="_checkpoint_connector"),
            Names(
                "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector",
                has="dump_checkpoint",
                uses="lightning_module_state_dict optimizer_state on_save_checkpoint",
            ),
            Names(
                "lightning.pytorch.trainer.call",
                has="_call_callbacks_on_save_checkpoint _call_callbacks_on_load_checkpoint"
                " _call_lightning_module_hook",
            ),
        ),
        checked_by=(Feature.LIGHTNING,),
    ),
    Entry(
        "For all but the last of a group's micro-batches, FSDP2's switches and the pipeline's schedule get the values"
        " that the stock engine gives them before the last of a step.",
        if_wrong="Gradients would be reduced within the group after each micro-batch, which is slower.",
        files="titan/v04/deferred_reduction.py",
        names=(
            Names(
                "torch.distributed.fsdp:FSDPModule",
                has="set_is_last_backward set_reshard_after_backward set_requires_gradient_sync"
                " set_requires_all_reduce",
            ),
            Names("torchtitan.training_engine:TrainingEngine", uses="pp_schedule", since=(0, 4)),
        ),
        checked_by=(Feature.TITAN,),
        marks="_switched_off() step",
    ),
    Entry(
        "The validator gets a subclass that runs the stock `validate` for each virtual group, with that group's"
        " ranks, and logs once.",
        if_wrong="All groups would validate with the same batches.",
        files="titan/stock/validator.py",
        names=(
            Names("torchtitan.components.validate", has="build_text_validation_dataloader", before=(0, 3)),
            Names(
                "torchtitan.components.validate:Validator",
                uses="dl_config dp_rank dp_world_size",
                since=(0, 3),
                before=(0, 4),
            ),
            Names(
                "torchtitan.components.validator:Validator",
                uses="dl_config dp_rank dp_world_size metrics_processor",
                since=(0, 4),
            ),
        ),
        checked_by=(Feature.TITAN,),
        marks="__class__ __setattr__() _compute()",
    ),
    Entry(
        "The trainer's profilers are started again after a gap in the steps, and their unfinished trace is dropped.",
        if_wrong="A trace would have the name of another step.",
        files="titan/stock/outputs.py titan/v02/trainer.py",
        names=(
            Names(
                "torchtitan.train", has="maybe_enable_profiling maybe_enable_memory_snapshot", before=(0, 3)
            ),
            Names("torchtitan.observability.profiler:TraceProfiler", uses="_torch_profiler", since=(0, 5)),
        ),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "While the trainer is built, its loggers are replaced by ones that all groups share. Before 0.4, all"
        " virtual ranks also share one result of `load_dataset`.",
        if_wrong="Each group would log a run of its own.",
        files="titan/stock/loggers.py titan/stock/sources.py",
        names=(
            Names("torchtitan.components.metrics", has="TensorBoardLogger WandBLogger", before=(0, 4)),
            Names(
                "torchtitan.observability.metrics",
                has="TensorBoardLogger WandBLogger",
                since=(0, 4),
                before=(0, 5),
            ),
            Names("torchtitan.hf_datasets.text_datasets", has="load_dataset", before=(0, 4)),
        ),
        checked_by=(Feature.TITAN,),
    ),
    Entry(
        "TorchTitan's metrics processor gets one more logger, which reads the console's figures by their names. An"
        " A100's peak speed on another device is taken for TorchTitan's fallback.",
        if_wrong="The console would lack the gradient norm, the validation loss or the MFU, or show a wrong MFU.",
        files="titan/stock/event_logger.py",
        names=(
            Names(
                "torchtitan.components.metrics:MetricsProcessor",
                uses="logger gpu_peak_flops device_memory_monitor",
                before=(0, 4),
            ),
            Names(
                "torchtitan.observability.metrics:MetricsProcessor",
                uses="gpu_peak_flops device_memory_monitor",
                since=(0, 4),
            ),
            Names(
                "torchtitan.observability.metrics:MetricsProcessor",
                uses="logger",
                since=(0, 4),
                before=(0, 5),
            ),
            Names("torchtitan.observability.metrics:MetricsProcessor", uses="loggers", since=(0, 5)),
        ),
        checked_by=(Feature.TITAN,),
        marks="log",
    ),
    Entry(
        "While a restarted TorchTitan group builds its model, torch's random initializers write zeros.",
        if_wrong="A restart takes longer.",
        files="titan/stock/weights.py",
        names=(Names("torch.nn.init", has="_no_grad_normal_ _no_grad_trunc_normal_ _no_grad_uniform_"),),
        checked_by=(Feature.TITAN,),
        falls_back=True,
        marks="drawing_zeros()",
    ),
    Entry(
        "While the launcher checks a recipe, it imports from the ranks' folders.",
        if_wrong="The check cannot import the recipe, and says so.",
        files="titan/check.py",
        names=(Names("sys", has="path"),),
    ),
    Entry(
        "During a save or a callback, Trainer sees the state of the saved step, and `should_save` is true only in"
        " the writer's group.",
        if_wrong="Several groups would write the same files.",
        files="integrations/hf/trainer_callbacks.py integrations/transformers.py",
        names=(
            Names("transformers.trainer:Trainer", calls="_save_checkpoint", uses="state control"),
            Names("transformers.training_args:TrainingArguments", has="should_save"),
        ),
        checked_by=(Feature.TRAINER,),
    ),
    Entry(
        "During an evaluation, Trainer's loop records each batch, so that the groups can share the work and"
        " compute the stock job's mean.",
        if_wrong="The evaluation loss would differ from the stock job's, and with it perhaps the best checkpoint.",
        files="integrations/hf/evaluation_loss.py integrations/hf/trainer_evaluation.py",
        names=(
            Names(
                "transformers.trainer:Trainer",
                calls="evaluation_loop prediction_step _get_num_items_in_batch",
            ),
            Names(
                "transformers.training_args:TrainingArguments",
                uses="average_tokens_across_devices logging_nan_inf_filter",
            ),
        ),
        checked_by=(Feature.TRAINER,),
    ),
    Entry(
        "During Trainer's first batch, the world size notes who reads it.",
        if_wrong="A loss that is multiplied by it would have too small a gradient.",
        files="integrations/hf/world_size_factor.py",
        names=(
            Names("transformers.trainer:Trainer", has="get_tp_size"),
            Names("transformers.training_args:TrainingArguments", has="world_size"),
            Names("accelerate.accelerator:Accelerator", has="num_processes"),
            Names("torch.distributed", has="get_world_size is_initialized"),
        ),
        checked_by=(Feature.TRAINER,),
        marks="observing()",
    ),
    Entry(
        "While a step's gradients are incomplete, `Tensor.grad` may note which functions read it.",
        if_wrong="A script that uses a partial gradient would go unnoticed.",
        files="integrations/hf/gradient_reads.py",
        names=(Names("torch:Tensor", has="grad"),),
        checked_by=(Feature.TRAINER, Feature.ACCELERATE),
        marks="frames",
    ),
    Entry(
        "During `save_state`, the accelerator has the stock job's count of batches.",
        if_wrong="A stock job that loads the checkpoint would begin in the middle of an accumulation.",
        files="integrations/accelerate.py",
        names=(Names("accelerate.accelerator:Accelerator", uses="step"),),
        checked_by=(Feature.ACCELERATE,),
    ),
    Entry(
        "During a save, Accelerate's FSDP functions fail on all ranks if they fail on one.",
        if_wrong="If rank 0 fails to write, the other ranks would wait for it in their next collective.",
        files="integrations/common/sharding.py",
        names=(Names("accelerate.accelerator", has="save_fsdp_model save_fsdp_optimizer"),),
        checked_by=(Feature.ACCELERATE,),
        marks="failing_together()",
    ),
    Entry(
        "The same holds for the FSDP functions that Trainer has imported.",
        if_wrong="If rank 0 fails to write, the other ranks would wait for it in their next collective.",
        files="integrations/common/sharding.py",
        names=(Names("transformers.trainer", has="save_fsdp_model save_fsdp_optimizer"),),
        checked_by=(Feature.TRAINER,),
        marks="failing_together()",
    ),
    Entry(
        "While DeepSpeed's engine is created, saved or stepped, it is replicated, waits for no failed rank, and"
        " gets the averaged gradients.",
        if_wrong="Each group would train alone, or lose its gradients.",
        files="integrations/hf/deepspeed.py integrations/hf/zero_partitions.py",
        names=(
            Names("deepspeed", has="initialize"),
            Names("deepspeed.comm", has="barrier"),
            Names("deepspeed.runtime.zero.stage3:DeepSpeedZeroOptimizer_Stage3", calls="_pre_step"),
        ),
        checked_by=(Feature.DEEPSPEED,),
    ),
    Entry(
        "While Trainer resumes, we load the DeepSpeed engine's checkpoint for it.",
        if_wrong="The load would fail.",
        files="integrations/hf/deepspeed.py",
        names=(Names("transformers.trainer", has="deepspeed_load_checkpoint"),),
        checked_by=(Feature.TRAINER_DEEPSPEED,),
    ),
    Entry(
        "During a step, `log` keeps its values until the vote. During a validation, the group may leave between"
        " two batches, and repeats the validation when it resumes.",
        if_wrong="Logged values would be one group's, or a resumed job would skip a validation.",
        files="integrations/pl/interruption.py integrations/pl/logs.py integrations/pl/manual.py",
        names=(
            Names(
                "lightning.pytorch.trainer.connectors.logger_connector.result:_ResultCollection", has="log"
            ),
            Names("lightning.pytorch.trainer.call", has="_call_callback_hooks _call_lightning_module_hook"),
            Names("lightning.pytorch.loops.fit_loop:_FitLoop", calls="skip"),
        ),
        checked_by=(Feature.LIGHTNING,),
    ),
    Entry(
        "While modules are imported for warm starts, their use of environment variables is noted, and torch"
        " counts GPUs in a child process.",
        if_wrong="Ranks start cold, or a module keeps a value that it has read before the fork.",
        files="core/launch/host/gpu_counts.py core/launch/host/preloading.py core/process/imported.py"
        " core/process/after_import.py",
        names=(
            Names("os", has="putenv unsetenv"),
            Names("os:_Environ", has="__getitem__"),
            Names("torch.cuda", has="_device_count_amdsmi _device_count_nvml"),
            Names("lightning.fabric.utilities.rank_zero", has="_get_rank"),
        ),
        marks="counting_in_children() meta_path exec_module frames _initializing _C _cuda_getDeviceCount",
    ),
    Entry(
        "If torch's `DefaultStager` frees its buffers after each use, TorchTitan gets a subclass that keeps them.",
        if_wrong="With `async_with_pinned_mem`, a process's second save fails, or each save pins its memory again.",
        files="titan/stock/stager.py",
        names=(
            Names(
                "torch.distributed.checkpoint.staging:DefaultStager", has="_stage", uses="_state_dict_stager"
            ),
            Names("torch.distributed.checkpoint._state_dict_stager:StateDictStager", has="close"),
        ),
    ),
    Entry(
        "While the launcher runs on Monarch, it takes Monarch's hook for unhandled faults.",
        if_wrong="The loss of a host ends the launcher.",
        files="core/launch/backends/monarch_agents.py core/launch/backends/monarch_client.py",
        names=(Names("monarch.actor", has="unhandled_fault_hook"),),
    ),
    Entry(
        "The launcher reads a Monarch job's size, ID, meshes and liveness, and tells it its port, its nodes and that it runs.",
        if_wrong="The run does not start, or its jobs count as failed.",
        files="core/launch/backends/monarch_function.py core/launch/backends/monarch_job.py",
        names=(
            Names("monarch._src.job.job:JobTrait", has="_is_running _requires_sidecar_gateway"),
            Names("monarch._src.job.job:JobState", uses="_hosts"),
            Names(
                "monarch._src.job.slurm:SlurmJob",
                has="_jobs_active",
                uses="_meshes _port _slurm_args _slurm_job_id _all_hostnames",
            ),
        ),
    ),
    Entry(
        "The launcher renames the mesh of a Monarch job on Kubernetes, lists its pods, and tells the job which are ready.",
        if_wrong="The run does not start, or a lost group does not return.",
        files="core/launch/backends/monarch_kubernetes.py core/launch/backends/monarch_client.py"
        " core/launch/backends/monarch_function.py",
        names=(
            Names("kubernetes.client.api_client:ApiClient", uses="_request_timeout"),
            Names(
                "monarch._src.job.kubernetes:KubernetesJob",
                has="_kill _wait_for_ready_pods _requires_sidecar_gateway",
                uses="_meshes _namespace _kubeconfig",
            ),
        ),
    ),
    Entry(
        "Only for injected faults, the clock jumps or one backward is scaled.",
        if_wrong="The fault has no effect.",
        files="core/manager/injected/faults.py",
        names=(
            Names("time", has="time"),
            Names("torch.autograd", has="backward"),
        ),
    ),
    Entry(
        "In the first call of a script's `state_dict` callable, `_init_optim_state` notes the optimizers that are passed to"
        " torch's `get_state_dict`. An import hook applies the patch if that call imports the module.",
        if_wrong="**torch steps an optimizer that is not wrapped and has no state, and Adam counts that step.**",
        files="scripting/watch/state_callables.py",
        names=(
            Names("torch.distributed.checkpoint.state_dict", has="_init_optim_state"),
            Names("sys", has="meta_path"),
        ),
        checked_by=(Feature.MANAGER,),
        falls_back=True,
    ),
)
