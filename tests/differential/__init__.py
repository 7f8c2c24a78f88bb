"""The differential test: whatever fails, a job under torchft_plus leaves what it leaves under stock torchrun.

``traits.py`` says what a case consists of, and ``jobs/`` has its script for each front end. ``play.py`` runs that twice,
``disturbances.py`` acts on our run, and ``judge.py`` compares the two. ``known.py`` lists the jobs that must not end with 0.

Our run has two or three groups and the default timeouts, on CPUs, the fake CUDA or the fake ROCm. The jobs have no dropout,
because our random numbers differ from the stock job's. The run file has only the keys that a trait asks for. These are the checks:

- ``oracle``: Exit status 0 implies the stock job's ``weights`` and ``curves``, whatever the reservations and ``known.py`` say.
  Only a run that names a difference is held to less: ``batch=elastic`` is exact until a group fails, and ``windows`` has
  its own model.
- ``verdict``: No healthy group is doubted, but one that returns while its peer is paused may be reported as unchecked. If
  an elastic run loses a group, a reservation names its short steps.
- ``weights``: Each saved model has the stock job's tensors, within 1e-5 in float32 and 0.01 in bf16. DeepSpeed's partitions
  are not read. A layer that counts the samples of each step (``jobs/tally.py``) must also agree within 5 % of each value.
- ``files``: The names are the stock job's, apart from numbers of ranks, our metadata, and the checkpoint of a stop.
- ``curves``: Under TorchTitan, TensorBoard has each of the stock job's points. Except for times and memory, the values agree
  within ten times the weights' tolerance, as a share of the value.
- ``dumps``: TorchTitan's traces, logs and config have the stock job's names, and each trace is of the step in its name.
- ``others``: The files of another run are as the stock job leaves them, byte for byte. A second job is judged like the first.
- ``samples``: By the script's own trace, each of the stock job's batches is computed in its step.
- ``nan``: With that trait, a batch of the step with the NaN is computed again.
- ``steps``: No step is trained again, except those since the last checkpoint after a total loss.
- ``status``: The exit status is the one in docs/configuration.md.
- ``restarts``, ``recovery``: Only the fault restarts a group, or a pause of 150 s in that group alone. The group contributes
  again, unless it has lost ``hidden_state``.

With ``fault=dead_link``, one rank's links stay broken until its process ends: in the fake NCCL, or on CPUs by ``[[chaos]]``.
The Lighthouse and the console must
name that rank, and no other group may be left out or download the state.

TorchTitan's groups use DDP, FSDP2, or tensor, pipeline, expert or context parallelism, as the stock job does.

With the trait ``windows``, a DiLoCo or LocalSGD job is stopped and resumed twice, and then loses all groups. Each saved model
must be within 1e-6 of ``jobs/outer_loop.py``, which follows DiLoCo's documented rules in plain torch.

``cases.py`` lists the cases, of which at least a third are TorchTitan's, also in CI. The seed of a ``--long`` run chooses
which of the ``long`` ones it plays, and draws two more. With ``--all-variants`` it plays them all, including one hang and one
pause of 150 s. ``tests/simulation/test_simulated_pauses.py`` plays every cause, scope and moment of a pause in virtual time.
``scripts/differential --seeds 0-2999 --pairs`` plays all pairs of values.
"""
