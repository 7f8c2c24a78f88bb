"""What we infer although nobody has declared it. Consequences for the model or a save are in bold."""

from torchft_plus.core.internals.entry import Entry

GUESSES = (
    Entry(
        "Code counts as a library's by the module that defines it. Only library code gets optimizations that"
        " other code could notice.",
        if_wrong="Unknown code only costs time. **Library code that treats micro-batches differently by their place could"
        " train another model after a failure.**",
        files="integrations/common/known_code.py core/process/code_origin.py",
        marks="closures walk",
    ),
    Entry(
        "The type and the text of an error show whether a row of the data could have caused it, or only a host or a server.",
        if_wrong="An outage ends the run without the usual retries, or a bad row is retried and named only in the logs.",
        files="core/manager/job/bad_batches.py",
        marks="may_pass",
    ),
    Entry(
        "In the `train_step` of torchtitan's own trainer, a `to` that only names a GPU moves a batch or a token count,"
        " and need not wait for the device.",
        if_wrong="A copy that is missed only costs time. **A pinned batch that the step changed after its copy would be"
        " trained on with the change.**",
        files="core/device/copies.py",
        marks="tensors",
    ),
    Entry(
        "Names in the bytecode of a training step show whether it changes gradients or calls the Manager.",
        if_wrong="A false finding makes the groups wait for each other. Code that is missed is refused when it runs.",
        files="integrations/common/one_turn_code.py",
        marks="bytecode closures walk",
    ),
    Entry(
        "The attributes of modules are searched for values that training has changed, and these travel with the"
        " state.",
        if_wrong="Under a constant batch, a restarted group fails its proof if a missed value affects that gradient."
        " **Otherwise, and after a resume from disk, a missed value can silently change the model.** Register such"
        " state.",
        files="core/state/model/watched_modules.py scripting/watch/marks.py",
        marks="walk",
    ),
    Entry(
        "The schedulers of registered optimizers are found on the heap, and are told apart by their class,"
        " settings and code.",
        if_wrong="A missed scheduler is not saved. The groups' learning rates then differ, which is detected, but **after"
        " a resume the schedule starts again.** Register it.",
        files="core/process/heap.py scripting/watch/schedulers.py scripting/watch/scheduler_state.py",
        marks="heap bytecode walk instances",
    ),
    Entry(
        "Attributes and tensor classes show what belongs to a registered object: inner optimizers, quantized"
        " weights, and the parts of a value or of a loss module.",
        if_wrong="State that is missed does not reach a restarted group. Digests detect that if it affects the"
        " optimizer's step. **If it affects only gradients, the model can silently change**, unless a proof or an"
        " audit sees it.",
        files="rl/torchrl/learner.py core/state/model/classes.py core/state/model/memory.py"
        " core/state/model/module_hooks.py core/state/model/sources.py core/state/model/values.py",
        marks="walk heap tensors",
    ),
    Entry(
        "An optimizer's class and hooks show whether its step needs the other ranks.",
        if_wrong="Catching up is slower, or a replay waits until the group's timeout.",
        files="core/state/joiner/collective.py",
        marks="walk closures",
    ),
    Entry(
        "The plain attributes of optimizers and schedulers are taken for their settings.",
        if_wrong="An update is refused needlessly, or a changed setting is overwritten by the run's.",
        files="core/manager/start/fixed_settings.py",
        marks="walk",
    ),
    Entry(
        "The ranks' first values and first collectives show whether they hold copies of one model or parts of it.",
        if_wrong="The job is refused, or **separate models are averaged.** Declare them with `rank_local`.",
        files="scripting/watch/exchange_watch.py scripting/watch/layout.py scripting/watch/rank_layout.py",
        marks="frames layout",
    ),
    Entry(
        "Frames, bytecode and the autograd graph show whether the loss depends on a collective of the script's.",
        if_wrong="A false finding stops the run until the user accepts it, or gives a needless suspicion. **After a miss,"
        " the loss silently covers one group instead of the job.**",
        files="scripting/watch/loss_collectives.py scripting/watch/skipped_collectives.py scripting/watch/value_flow.py",
        marks="frames walk autograd tensors bytecode closures",
    ),
    Entry(
        "Trainer's first batch shows whether the loss is divided by the number of tokens, and whether it is"
        " multiplied by the world size.",
        if_wrong="**The gradient has the wrong scale.** Most unclear cases give a warning or are refused.",
        files="integrations/hf/token_weights.py integrations/hf/world_size_factor.py",
        marks="tensors autograd frames walk",
    ),
    Entry(
        "With `--patch-trainers`, the calling frame decides whether a size or a rank means the job or the group, and its"
        " bytecode shows whether a rank is only compared.",
        if_wrong="**Code computes with the wrong size or rank**, or the verdict has a needless reservation.",
        files="integrations/common/public_sizes.py",
        marks="frames bytecode",
    ),
    Entry(
        "Trainer's own code shows how an older version ends a stream within a step, and over which steps it"
        " averages the final loss.",
        if_wrong="A reservation is missing or needless, or the reported `train_loss` differs after a resume.",
        files="integrations/hf/short_steps.py integrations/transformers.py",
        marks="source bytecode",
    ),
    Entry(
        "Without a launcher, the last instruction of the main thread's outermost frame shows whether the script"
        " has run to its end.",
        if_wrong="If it cannot tell, the autosaves of a finished job stay.",
        files="core/manager/end/exit_report.py",
        marks="frames bytecode",
    ),
    Entry(
        "A writer that has missed steps is assumed to have stale counters, unless its script uses the run's step.",
        if_wrong="A checkpoint is renamed needlessly, with a reservation. **A script that reads the run's step but"
        " keeps its own counter can silently save under a wrong step number.**",
        files="integrations/common/late_writer.py",
        marks="writer",
    ),
    Entry(
        "Samples of the frozen parameters show whether the script updates them while it computes a batch.",
        if_wrong="**A group that stands in updates them twice.**",
        files="integrations/pl/frozen_weights.py",
        marks="frozen",
    ),
    Entry(
        "The forward's output and the autograd graph show which backward belongs to the step, and when it ends.",
        if_wrong="The step raises an error, or is not committed.",
        files="core/reduce/backward.py scripting/torchft_api/outputs.py",
        marks="autograd walk attributes",
    ),
    Entry(
        "The objects near a loader, and the script's variables that refer to them, are searched to keep its"
        " copies alike. Reference counts check the search.",
        if_wrong="**A group that stands in, or a resumed job, reads other data.** The comparison of batches gives a"
        " reservation if it sees that.",
        files="core/data/copies/changes.py core/data/copies/loader_parts.py scripting/loaders/copies/rank_loaders.py"
        " scripting/watch/loader_variables.py scripting/loaders/copies/references.py"
        " integrations/pl/loaders.py",
        marks="walk bytecode closures heap",
    ),
    Entry(
        "A restarted process takes its donor's changes to a dataset, such as a curriculum's level.",
        if_wrong="**A value that differs between ranks is overwritten.** The verdict has a reservation.",
        files="scripting/loaders/copies/carried_changes.py",
        marks="changes",
    ),
    Entry(
        "With `exact_sums`, datasets and collators are searched for random generators of their own.",
        if_wrong="**The numbers of a missed generator depend on the failures.**",
        files="scripting/loaders/randomness/private_generators.py",
        marks="walk bytecode closures",
    ),
    Entry(
        "A loader's samplers and datasets are searched for `set_epoch`.",
        if_wrong="**A part that is missed repeats its first epoch's order**, unless the script calls the method.",
        files="scripting/loaders/sources/epoch_source.py",
        marks="walk",
    ),
    Entry(
        "A loader's attributes are searched for Hugging Face streams.",
        if_wrong="The state of a missed stream is not exact, so a recovery reads the stream again or gives a reservation.",
        files="core/data/streams/hugging_face.py",
        marks="walk",
    ),
    Entry(
        "The attributes of a batch are searched for its tensors, to compare it and to copy it.",
        if_wrong="A difference between batches is missed, or **a loader that reuses its memory overwrites a batch that is"
        " held.**",
        files="core/data/checks/batch_digest.py core/data/sources/held.py",
        marks="walk",
    ),
    Entry(
        "Names show whether a TorchTitan engine has its own backward and whether that calls the stock one, which"
        " optimizer hooks are safe, and where a model lists its sizes.",
        if_wrong="The reduction starts later, the engine sees one group's values, or the job is refused. A hook that is"
        " wrongly taken for safe makes the groups diverge, which the digests detect.",
        files="titan/stock/weights.py titan/v03/config.py titan/v04/hooks.py titan/v04/port.py",
        marks="walk bytecode SAFE_HOOKS",
    ),
    Entry(
        "The names of a checkpoint's tensors show which version of TorchTitan has written it.",
        if_wrong="A failed load gives the wrong advice.",
        files="titan/training/checkpoint_origin.py",
        marks="_FUSED",
    ),
    Entry(
        "In 16 bits on a GPU, a gradient error below 8 % is taken for rounding. The limit was measured on one"
        " model.",
        if_wrong="**A smaller real error passes proofs, audits and canaries without a reservation.** Set"
        " `audit_tolerance`.",
        files="core/manager/protocol/gradient_check.py",
        marks="ROUNDING_IN_16_BITS",
    ),
    Entry(
        "HIP is assumed to keep separate hardware queues for each stream priority.",
        if_wrong="Collectives within and between groups can block each other until the timeout. The GPU check tests this.",
        files="core/communicators/nccl/variables.py",
        marks="HIP",
    ),
    Entry(
        "The command, the seed, the first weights and one batch show whether a job is the one that wrote an"
        " autosave.",
        if_wrong="The same job is refused, or **a job that differs only in later batches continues the other's save.**",
        files="scripting/autosave/evidence.py scripting/autosave/identity.py",
        marks="job",
    ),
    Entry(
        "An option's name shows whether it asks to resume, or holds a path. A save on leaving belongs to the"
        " script or command that made it.",
        if_wrong="A save is not found, or a path is not expanded. **Jobs that differ only in an environment variable can"
        " take each other's save**, with a warning.",
        files="core/config/paths.py core/process/command.py",
        marks="_ASKS_TO_RESUME _PATH_KEY",
    ),
    Entry(
        "The class or the text of another package's error shows its cause.",
        if_wrong="A passing failure ends the process, a lasting one is retried, or a message names the wrong cause.",
        files="core/process/nested_store.py core/launch/cluster/exit_cause.py core/launch/host/preloading.py"
        " lighthouse/server/kv_store.py core/manager/job/saves/storage_errors.py titan/setup_errors.py"
        " titan/training/checkpoint.py tools/verify/readers.py",
        marks="error reason",
    ),
    Entry(
        "Without a `job_id`, a flag's name shows whether it gives a group its place or its checkpoint, and a variable's name"
        " whether it is a seed or a learning rate.",
        if_wrong="A group of the run is refused, or **two runs that differ in nothing else train one model.** Set `job_id`.",
        files="core/manager/start/identity.py",
        marks="_PLACE",
    ),
    Entry(
        "The text of a loading error shows whether a checkpoint is damaged, or belongs to another model.",
        if_wrong="The job is refused although an older checkpoint is intact, or it tries that one needlessly.",
        files="core/manager/job/resuming/loading.py titan/training/disk.py",
        marks="_SIGNS_OF_MISMATCH _is_mismatch",
    ),
    Entry(
        "The last lines of a restarted script show whether it refuses to start because its output exists.",
        if_wrong="The group is kept out with the wrong advice, or is restarted in vain.",
        files="core/launch/policy/faults.py",
        marks="_OUTPUT_EXISTS",
    ),
    Entry(
        "Recent steps predict the time until DiLoCo's next sync.",
        if_wrong="A leaving group gives up a window that it could have finished, or waits for a sync that comes too late.",
        files="core/semi_sync/pace.py",
        marks="window",
    ),
    Entry(
        "A pod that its node has not accepted within 60 s is taken to be on a dead node.",
        if_wrong="A pod on a slow node is deleted and scheduled again.",
        files="core/launch/backends/kubernetes_pods.py core/launch/backends/monarch_pods.py",
        marks="UNACCEPTED_POD_S",
    ),
    Entry(
        "On SkyPilot, a relative folder for checkpoints or runs is assumed to vanish with its node, and an absolute one"
        " to be shared and to last.",
        if_wrong="The warning is needless, or **it is missing and the checkpoints vanish.** If the run folders are not"
        " shared, the agents do not find the launcher, and say so.",
        files="tools/commands/rendering.py",
        marks="_folder_on_skypilot",
    ),
    Entry(
        "The ID of a task in a managed SkyPilot job ends with the numbers of the job and the task.",
        if_wrong="The tasks of a job group choose different run folders, and the agents do not find the launcher.",
        files="tools/commands/skypilot_task.py",
        marks="job_name",
    ),
    Entry(
        'With DiLoCo, "step N" in a message is taken for a number of syncs, and is converted.',
        if_wrong="The report shows a wrong step number.",
        files="lighthouse/history/step_unit.py",
        marks="_COMMITS_IN_TEXT",
    ),
    Entry(
        "A failed step is blamed on the communicator if the next quorum has the same processes.",
        if_wrong="The report names the wrong cause.",
        files="lighthouse/history/communicator_failures.py",
        marks="communicator",
    ),
    Entry(
        "The loaded modules show what to import in advance for later starts, and which files make up the program."
        " A settings file that is written while the first group starts is an output, as is a source that is cached at once.",
        if_wrong="Ranks start cold or import in another order, or a changed file goes unnoticed.",
        files="core/process/imported.py core/process/loaded_program.py",
        marks="walk",
    ),
    Entry(
        "Most searches of objects, and those of autograd graphs, use one walker. Batches and registered state have"
        " searches of their own.",
        if_wrong="A search misses what lies beyond its limits, with the consequence in its own row.",
        files="core/process/object_graph.py",
        marks="walk autograd",
    ),
    Entry(
        "`verify` takes the precision from the autograd graph, and the settings to compare from their names.",
        if_wrong="Its tolerance is too wide or too narrow, or a setting is not compared.",
        files="core/recording/measures.py tools/autopatch/trainer_recording.py",
        marks="autograd walk",
    ),
    Entry(
        "A frame of torch's `_init_optim_state` shows that an optimizer's step only creates its state.",
        if_wrong="`get_state_dict` on a wrapped optimizer without state fails. Pass it `optimizer.optim`.",
        files="scripting/checkpoints/created_state.py",
        marks="frames _init_optim_state",
    ),
    Entry(
        "A user's `state_dict` that writes to no buffer in its first 16 calls, other than through `.data`, never does.",
        if_wrong="**Our own calls of it then change the model.** Digests detect that if the groups differ.",
        files="core/state/model/side_effects.py",
        marks="WATCHED_READS",
    ),
    Entry(
        "A TorchTitan job is identified by its config, with its functions' bytecode and closures, and the user's imported files.",
        if_wrong="**A job without a checkpointer continues the unfinished save of one that differs only in installed"
        " packages, in data files, or in code that is imported during training.**",
        files="titan/training/unfinished.py",
        marks="bytecode closures walk",
    ),
    Entry(
        "Frames give the stacks of a hang, and the line or the object that a message names.",
        if_wrong="The message names the wrong place.",
        files="scripting/loaders/copies/unread.py core/process/own_stacks.py scripting/watch/loop_checks.py",
        marks="frames",
    ),
    Entry(
        "After an abort, gloo's threads that wait for a message in transit are found through `/proc`, and woken"
        " through a C++ function of gloo's. The layout of its buffers is measured on one of our own.",
        if_wrong="If a symbol is missing or the layout is unknown, no thread is woken. The operation then fails after"
        " `timeout_ms`, and its threads, sockets and tensors are not freed.",
        files="core/communicators/gloo_waits.py",
        marks="_ZTVN4gloo9transport3tcp13UnboundBufferE _ZTVN4gloo9transport3tcp7ContextE"
        " _ZN4gloo9transport3tcp13UnboundBuffer15signalExceptionENSt15__exception_ptr13exception_ptrE"
        " _ZTISt13runtime_error _ZNSt13runtime_errorC1EPKc _ZNSt13runtime_errorD1Ev"
        " _ZNSt15__exception_ptr13exception_ptrC1EPv _ZNSt15__exception_ptr13exception_ptrD1Ev",
    ),
    Entry(
        "The check of this table takes an attribute of instances to exist if the code of their class uses its"
        " name.",
        if_wrong="A name that has kept its spelling but changed its meaning passes. One that has moved out of the class is"
        " refused.",
        files="core/internals/lookup.py",
        marks="bytecode walk",
    ),
    Entry(
        "An offline run's `.wandb` file is a LevelDB log of wandb's `Record` messages. A new writer reads the last step"
        " of the earlier files, cuts off later additions, and renames a file that lacks the run's start.",
        if_wrong="With another file header, the verdict says that W&B may lack points. With other messages, nothing is"
        " written to W&B, which the verdict also says.",
        files="titan/metrics/wandb_files.py",
        marks="wandb_internal_pb2",
    ),
)
