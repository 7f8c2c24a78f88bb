"""The fixed deadlines that several modules of a rank share."""

from lighthouse.common.deadlines import START_S

EXCHANGE_S = 3600
"""The wait for the other side of a state transfer over the communicator, if no step's deadline has ended the wait."""
BUILD_MARGIN_MS = 500
"""The wait for a communicator's build to report its own timeout."""
REVOKE_S = 2
"""The wait for an NCCL call to return, or the peers' kernels to stop, after a failure. Then the communicator is aborted,
which may fault a group on the same machine.
"""
KERNELS_STOP_S = 10
"""The wait for the kernels of a failed communicator to end."""
CLOSE_S = 1
"""The wait for the threads, kernels and peers of a communicator that is being closed."""
GLOO_EXIT_S = 2
"""The wait for gloo's threads, at exit."""
RANKS_MEET_S = START_S
"""The wait for a group's ranks to create their Managers. Then the others raise an error."""
COMPONENT_ENDS_MS = 500
"""The wait for each thread of an exiting rank."""
LAST_EVENTS_S = 0.5
"""The wait for the Lighthouse to take a rank's last events."""
GOODBYE_S = 0.5
"""The wait for the last message of a download or of a ``WeightReader``."""
THREADS_S = 30
"""The wait for threads that copy or digest state, at shutdown."""
WEIGHTS_SOURCE_S = 5.0
"""The wait for the Lighthouse or a source of published weights (``timeout_s`` of ``WeightReader``)."""
WEIGHTS_NEEDED_S = START_S
"""The wait for weights that a TorchRL collector (``first_wait_s``) or an OpenRLHF engine needs. Then it raises
``TimeoutError``, which also ends an OpenRLHF learner.
"""
PROCESS_GROUP_S = 60
"""The wait for a torchft process group that is used without a Manager (``timeout``)."""
OTHER_LEAVERS_S = 5.0
"""The wait for the other groups to leave too, or to take a step, when a group has left with the state."""
WRITERS_REPORT_S = 3.0
"""The wait for the Lighthouse, before the writer's last save."""
BARRIER_THREAD_S = 1.0
"""The wait for the thread that reports saves, at exit."""
LISTING_S = 10.0
"""The wait for the list of checkpoints, in a restarted group whose peers hold the state."""
STORAGE_ERRORS_S = 60.0
"""The wait for failing storage to answer, in a group that needs a checkpoint to start. Then the group exits with status 75."""
FINGERPRINTS_S = 10.0
"""The wait for the fingerprint of the run's program, in a starting group. Then only the launcher compares the two."""
SILENT_OWNER_S = 45.0
"""The wait for a heartbeat or an answer of the launch that owns the checkpoint folder, in a second launch. Then the second
launch takes the folder. If the first was only paused, it ends.
"""
RELEASE_OF_FOLDER_S = 5.0
"""The wait for a group's last changes to the records of its checkpoint folder, at exit."""
CHECKPOINT_BACKUP_S = 3.0
"""The wait for hard links to the checkpoints, before a group starts and around a save. Then they are made in the background,
so a script that clears its output folder may be faster.
"""
DEFAULT_STOP_GRACE_MS = 15_000
"""The default of ``launch.stop_grace_s``, for a group that has no launcher."""
