"""A group whose storage is silent is relieved only if the state is safe without it (rule E12)."""

from dataclasses import replace

import pytest
from test_barrier_service import HEAD, SAVE, Groups

from lighthouse.common.messages import Head, Process
from lighthouse.core.barrier_service import LEAVING, BarrierAction, BarrierReport
from lighthouse.core.storage_reports import STORAGE_ANSWERS, STORAGE_SILENT


def tell(groups, name, what, wait_ms, head=HEAD):
    """Return whether the group is relieved."""
    report = BarrierReport(Process(name, "1"), head, barriers=wait_ms, waits_for=what)
    groups.barrier_service.report(object(), report, groups.now_ms)
    return groups.barrier_service.answer(report, None, groups.now_ms).verdict is BarrierAction.RELIEVED


@pytest.mark.parametrize(
    ("name", "head", "took_ms", "ago_ms", "is_relieved"),
    [
        ("b", HEAD, 10, 0, True),
        ("b", HEAD, 2_000, 0, False),
        ("b", HEAD, 10, 60_000, False),
        ("b", Head(9, 3), 10, 0, False),
        ("a", HEAD, 10, 0, False),
    ],
)
def test_only_a_recent_and_much_faster_answer_in_another_holder_relieves(
    name, head, took_ms, ago_ms, is_relieved
):
    groups = Groups()
    tell(groups, name, STORAGE_ANSWERS, took_ms, head)
    groups.now_ms += ago_ms
    assert tell(groups, "a", STORAGE_SILENT, 5_000) == is_relieved


def test_two_groups_with_one_silent_rank_each_do_not_relieve_each_other():
    groups = Groups()
    tell(groups, "b", STORAGE_ANSWERS, 10)
    assert tell(groups, "a", STORAGE_SILENT, 5_000)
    tell(groups, "a", STORAGE_ANSWERS, 10)
    assert not tell(groups, "b", STORAGE_SILENT, 5_000)


@pytest.mark.parametrize("head", [HEAD, replace(HEAD, digest=LEAVING)], ids=["last save", "save on leaving"])
def test_a_save_that_the_writer_has_completed_relieves_only_the_others(head):
    groups = Groups(head)
    assert groups.save("a").verdict is BarrierAction.WRITE
    assert not tell(groups, "b", STORAGE_SILENT, 60_000)
    groups.save("a", written=SAVE)
    assert not tell(groups, "b", STORAGE_SILENT, 5_000)
    assert tell(groups, "b", STORAGE_SILENT, 60_000) and not tell(groups, "a", STORAGE_SILENT, 60_000)
    assert groups.save("b").verdict is BarrierAction.CONTINUE
