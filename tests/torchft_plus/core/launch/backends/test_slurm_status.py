"""The rows are those that SLURM 22.05 and 26.05 print, or follow their pattern."""

import pytest

from torchft_plus.core.launch.backends.slurm_status import (
    expand_nodes,
    host_statuses,
    job_status,
    node_statuses,
    parse_jobs,
)
from torchft_plus.core.launch.policy.host_status import Cause, HostPhase


def job(row):
    return parse_jobs(f"a site's greeting | in two parts\n7|{row}|a|name")["7"]


@pytest.mark.parametrize(
    ("row", "phase", "words"),
    [
        ("PENDING|0|0:00|N/A||None", HostPhase.QUEUED, "job 7 waits in the queue"),
        ("PENDING|0|0:00|N/A||Resources", HostPhase.QUEUED, "free nodes (Resources)"),
        ("PENDING|0|0:00|N/A||ReqNodeNotAvail, UnavailableNodes:n3", HostPhase.QUEUED, "down, drained"),
        ("PENDING|0|0:00|N/A||PartitionNodeLimit", HostPhase.QUEUED, "(PartitionNodeLimit)"),
        ("PENDING|0|0:00|N/A||QOSMaxJobsPerUserLimit", HostPhase.QUEUED, "other jobs"),
        ("PENDING|1|0:00|N/A||BeginTime", HostPhase.QUEUED, "was requeued"),
        ("COMPLETING|1|0:00|N/A|n2|None", HostPhase.QUEUED, "was requeued"),
        ("CONFIGURING|0|0:01|N/A|n1|None", HostPhase.STARTING, "boot"),
        ("RUNNING|0|0:04|1799161872|n4|None", HostPhase.RUNNING, "is being preempted"),
        ("SUSPENDED|0|0:04|N/A|n4|None", HostPhase.RUNNING, "is suspended"),
    ],
)
def test_a_job_that_slurm_holds(row, phase, words):
    status = job_status("7", job(row))
    assert status.phase is phase
    assert words in status.reason


@pytest.mark.parametrize(
    ("row", "cause", "words"),
    [
        ("CANCELLED|0|0:02|N/A|n1|None", Cause.CANCELLED, "was cancelled"),
        ("COMPLETING|0|0:02|N/A|n1|None", Cause.CANCELLED, "was cancelled"),
        ("COMPLETING|1|0:02|N/A|n1|None", Cause.CANCELLED, "was cancelled"),
        ("COMPLETING|0|0:27|N/A|b1|TimeLimit", Cause.FAILED, "time limit"),
        ("COMPLETING|0|0:27|1799161872|b1|None", Cause.LOST, "preempted"),
        ("COMPLETING|0|0:27|N/A|b1|NodeDown", Cause.LOST, "failure of a node"),
        ("NODE_FAIL|0|0:02|N/A|n3|NodeDown", Cause.LOST, "failure of a node"),
        ("OUT_OF_MEMORY|0|0:02|N/A|n3|OutOfMemory", Cause.FAILED, "memory"),
        ("PENDING|0|0:00|N/A||PartitionTimeLimit", Cause.FAILED, "can never start"),
        ("PENDING|0|0:00|N/A||QOSMaxNodePerJobLimit", Cause.FAILED, "(QOSMaxNodePerJobLimit)"),
    ],
)
def test_a_job_that_is_gone(row, cause, words):
    status = job_status("7", job(row))
    assert (status.phase, status.cause) == (HostPhase.GONE, cause)
    assert words in status.reason


def test_a_forgotten_job_is_gone_and_a_requeued_one_is_another_instance():
    assert job_status("7", None).phase is HostPhase.GONE
    instances = {job_status("7", job(f"RUNNING|{count}|0:01|N/A|n1|None")).instance for count in (0, 1)}
    assert len(instances) == 2


def test_host_lists_keep_their_order_and_their_zeros():
    assert expand_nodes("z,r[1-2]n[09-10],a-[3,5]x") == (
        "z",
        "r1n09",
        "r1n10",
        "r2n09",
        "r2n10",
        "a-3x",
        "a-5x",
    )
    assert expand_nodes("") == ()


def test_a_failed_node_ends_all_numbered_hosts_but_only_one_named_host():
    whole = job("RUNNING|0|0:04|N/A|n[1-2]|None")
    shrunk = job("RUNNING|0|0:04|N/A|n2|None")
    assert [status.node for status in host_statuses("7", whole, "ab").values()] == ["n1", "n2"]
    numbered = {(status.phase, status.node) for status in host_statuses("7", shrunk, "ab").values()}
    assert numbered == {(HostPhase.GONE, "")}
    assert [status.has_node for status in node_statuses("7", shrunk, whole.nodes).values()] == [False, True]
