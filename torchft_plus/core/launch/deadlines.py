"""The fixed deadlines that several modules of the launcher and its agents share.

Their loops measure these limits on a clock that does not count their own pauses.
"""

from lighthouse.common.deadlines import START_S

LIGHTHOUSE_CALL_S = 1.0
"""The wait for the Lighthouse to answer one call of the launcher."""
LISTEN_S = START_S
"""The wait for the launcher's Lighthouse and servers to listen. Then the run does not start. A restarted Lighthouse is
restarted again.
"""
CANCELLED_HOSTS_S = 10.0
"""The wait for a user who has cancelled one of the run's jobs to cancel the others."""
FORK_S = 5.0
"""The wait for the zygote to fork a rank."""
SILENT_LAUNCHER_S = 3.0
"""The wait for the launcher's answer to an agent."""
SLURM_COMMAND_S = START_S
"""The wait for a SLURM command."""
OTHER_CONTAINERS_S = 30.0
"""The wait for the other containers of a pod whose agent or launcher has exited. Then Kubernetes kills them."""
KILLED_RANK_S = 30.0
"""The wait for a killed rank to disappear."""
CLEAN_UP_S = 5.0
"""The wait for a thread, agent or helper process that was told to end."""
RELEASE_HOSTS_S = 30.0
"""The wait for the scheduler to take its hosts back."""
