"""The barrier service's decisions on barriers and on the succession of the writer."""

from dataclasses import replace

import pytest

from lighthouse.common.messages import Head, Member, Position, Process, Progress, Quorum
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.barrier_service import (
    BARRIER,
    COMPARED,
    FINISHED,
    LEAVING,
    LOADING,
    NO_STEP_LEFT,
    OVERDUE,
    RESUMED,
    SCRIPT_ENDED,
    START,
    WRITER_BARRIER,
    BarrierAction,
    BarrierReport,
    BarrierService,
)
from lighthouse.core.interface import JobView, PeerView
from lighthouse.core.save_comparison import Agreement, SaveDigests, agreement_of

HEAD = Head(10, 3)
TIMEOUTS = Timeouts(60_000)
GONE_MS = TIMEOUTS.heartbeat_timeout_ms
SAVE = frozenset({"save"})


class Groups:
    """Groups a, b and c, of which a is the writer."""

    def __init__(self, head=HEAD):
        self.barrier_service, self.now_ms, self.view = BarrierService(TIMEOUTS), 0, None
        self.reports = {
            name: BarrierReport(
                Process(name, "1"), head, True, "a" if head or name == "a" else "", members=tuple("abc")
            )
            for name in "abc"
        }

    def ask(self, name, **changes):
        report = self.reports[name] = replace(self.reports[name], **changes)
        self.barrier_service.report(name, report, self.now_ms)
        return self.barrier_service.answer(report, self.view, self.now_ms)

    def save(self, name, **changes):
        return self.ask(name, reached=SAVE, waits_for="save", **changes)

    def barrier(self, name, count=1):
        return self.ask(name, barriers=count, waits_for=BARRIER)

    def training(self, name, step=HEAD.step, incarnation="1", in_sync=True):
        position = Position(0, HEAD, in_sync=in_sync, progress=Progress(step))
        peer = PeerView(Process(name, incarnation), True, False, "member", position, "", 0)
        quorum = Quorum(HEAD.quorum_id, (Member(Process(name, "1"), "", True),), Head())
        self.view = JobView(1, quorum, "", "", (peer,), ())


@pytest.mark.parametrize(
    ("others", "agreement"),
    [
        ([], Agreement.ALONE),
        ([(2, 5, 5), (2, 5, 5)], Agreement.ALONE),
        ([(1, 1, 1)], Agreement.EQUAL),
        ([(1, 2, 2), (1, 1, 1)], Agreement.EQUAL),
        ([(1, 2, 2)], Agreement.DISPUTED),
        ([(1, 2, 2), (1, 3, 3)], Agreement.DISPUTED),
        ([(1, 2, 2), (1, 2, 3)], Agreement.OUTVOTED),
        ([(1, 1, 1), *[(1, 2, 2)] * 3], Agreement.OUTVOTED),
        ([(1, 1, 2), (1, 1, 2)], Agreement.OUTVOTED),
        ([(1, 1, 2), (1, 1, 3)], Agreement.EQUAL_IF_STEADY),
        ([(1, 1, 0), (1, 1, 0)], Agreement.EQUAL_IF_STEADY),
    ],
)
def test_a_state_is_judged_by_the_others_with_its_layout(others, agreement):
    assert agreement_of(SaveDigests(1, 1, 1), [SaveDigests(*one) for one in others]) is agreement


def test_a_group_within_a_step_is_judged_by_its_steady_parts_alone():
    assert agreement_of(SaveDigests(1, 1, 0), [SaveDigests(1, 1, 2)] * 2) is Agreement.EQUAL


@pytest.mark.parametrize(
    ("other", "is_awaited"),
    [
        ("trains", True),
        ("has finished", True),
        ("is in an earlier save", True),
        ("is in another save", False),
        ("is in a later barrier", False),
        ("has left", False),
        ("has died", False),
        ("has committed again", False),
        ("has reported", False),
    ],
)
def test_a_writer_waits_only_for_digests_that_can_still_come(other, is_awaited):
    groups = Groups()
    digests = {"save": SaveDigests(1, 1, 1)}
    groups.training("b", HEAD.step + (other == "has committed again"))
    if other in ("has finished", "has died"):
        groups.view = None
    reports = {
        "has finished": {"reached": frozenset({FINISHED})},
        "is in an earlier save": {"waits_for": "earlier"},
        "is in another save": {"waits_for": "other"},
        "is in a later barrier": {"barriers": 1},
        "has left": {"head": replace(HEAD, digest=LEAVING)},
        "has reported": {"digests": digests},
    }
    groups.ask("b", **reports.get(other, {}))
    answer = groups.ask("a", reached=frozenset({"earlier"}), digests=digests, waits_for=COMPARED + "save")
    assert (answer.verdict is BarrierAction.WAIT, answer.awaited) == (is_awaited, ("b",) * is_awaited)
    assert answer.agreement is (Agreement.EQUAL if other == "has reported" else Agreement.ALONE)


def test_a_group_that_has_left_waits_until_the_writer_leaves_or_takes_a_step():
    groups = Groups(replace(HEAD, digest=LEAVING))
    groups.training("a")
    assert "a" in groups.barrier("b").awaited
    groups.training("a", HEAD.step + 1)
    assert groups.barrier("b").verdict is BarrierAction.RELIEVED


@pytest.mark.parametrize(
    ("newer", "is_relieved"),
    [("waits", True), ("has written", True), ("has died", False), ("has failed", False), ("is lost", False)],
)
def test_a_group_that_has_left_with_an_older_state_saves_only_if_no_newer_one_can(newer, is_relieved):
    groups = Groups(replace(HEAD, digest=LEAVING))
    head = Head(HEAD.step + 5, HEAD.quorum_id + (-1 if newer == "is lost" else 1), LEAVING)
    marks = {"has written": {"written": SAVE}, "has failed": {"failed": SAVE}}.get(newer, {})
    groups.ask("b", head=head, writer="b", reached=SAVE, **marks)
    if newer in ("has written", "has died"):
        groups.barrier_service.closed("b")
    assert groups.save("a").verdict is (BarrierAction.RELIEVED if is_relieved else BarrierAction.WRITE)


def test_groups_that_have_left_replace_a_hung_writer_only_among_themselves():
    groups = Groups(replace(HEAD, digest=LEAVING))
    groups.training("a")
    assert [groups.ask(name, writer=name, term=1).writer for name in "cb"] == ["c", "c"]
    assert groups.save("c").verdict is BarrierAction.WRITE
    assert groups.ask("a", head=HEAD).writer == "a"


def test_the_others_wait_until_the_writer_has_written():
    groups = Groups()
    assert groups.save("a").verdict is BarrierAction.WRITE
    assert groups.save("b").awaited == ("a",)
    groups.now_ms += 4 * TIMEOUTS.timeout_ms
    assert groups.save("b").verdict is BarrierAction.WAIT
    groups.save("a", written=SAVE)
    groups.barrier_service.closed("a")
    assert groups.save("b").verdict is BarrierAction.CONTINUE


@pytest.mark.parametrize("reached", [False, True])
@pytest.mark.parametrize("how", ["closed", "exited", "silent"])
def test_exactly_one_group_takes_over_from_a_dead_writer(how, reached):
    groups = Groups()
    groups.save("a") if reached else groups.ask("a")
    if how == "silent":
        groups.now_ms += 5 * TIMEOUTS.timeout_ms
    else:
        groups.barrier_service.closed("a") if how == "closed" else groups.barrier_service.exited(
            Process("a", "")
        )
    assert groups.save("c").verdict is BarrierAction.WAIT  # It may reconnect.
    groups.now_ms += GONE_MS
    answer = groups.save("c")
    assert (answer.verdict, answer.writer, answer.previous, answer.complete) == (
        BarrierAction.WRITE,
        "c",
        "a",
        reached,
    )
    assert groups.save("b").awaited == ("c",)
    assert groups.save("a").verdict is BarrierAction.WAIT


@pytest.mark.parametrize(("incarnation", "verdict"), [("1", BarrierAction.WAIT), ("2", BarrierAction.WRITE)])
def test_a_writer_that_is_still_in_the_quorum_is_awaited_but_not_its_restarted_process(incarnation, verdict):
    groups = Groups()
    groups.training("a", incarnation=incarnation, in_sync=False)
    groups.save("b")
    groups.now_ms += 10 * GONE_MS
    assert groups.save("b").verdict is verdict


def test_a_restarted_writer_that_has_loaded_an_older_checkpoint_is_not_awaited():
    groups = Groups()
    groups.training("a", step=HEAD.step - 1, incarnation="2")
    groups.save("b")
    groups.now_ms += GONE_MS
    assert groups.save("b").verdict is BarrierAction.WRITE


def test_a_restarted_writer_that_has_joined_a_later_quorum_is_not_awaited():
    groups = Groups()
    groups.training("a", incarnation="2")
    joined = Quorum(HEAD.quorum_id + 2, (Member(Process("a", "2"), "", False),), HEAD)
    groups.view = JobView(1, joined, "", "", groups.view.peers, ())
    groups.save("b")
    groups.now_ms += GONE_MS
    assert groups.save("b").verdict is BarrierAction.WRITE


def test_a_restarted_writer_that_trains_again_from_a_checkpoint_is_not_awaited():
    groups = Groups()
    groups.training("a", step=5, incarnation="2")
    again = Quorum(HEAD.quorum_id + 1, (Member(Process("a", "2"), "", True),), Head(4, 1), reload=True)
    groups.view = replace(groups.view, quorum=again)
    groups.save("b")
    groups.now_ms += GONE_MS
    assert groups.save("b").verdict is BarrierAction.WRITE


def test_a_group_that_leaves_early_does_not_wait_for_a_writer_that_keeps_training():
    groups = Groups()
    groups.training("a", step=HEAD.step + 1)
    assert groups.save("b").verdict is BarrierAction.CONTINUE


@pytest.mark.parametrize("barriers", [1, SCRIPT_ENDED])
def test_a_save_that_the_writer_has_passed_is_not_awaited(barriers):
    groups = Groups()
    groups.ask("a", barriers=barriers)
    assert groups.save("b").verdict is BarrierAction.CONTINUE


def test_each_group_tries_a_failing_save_once():
    groups = Groups()
    assert groups.save("a", failed=SAVE).awaited == ("b", "c")
    for name in "bc":
        assert groups.save(name).verdict is BarrierAction.WRITE
        groups.save(name, failed=SAVE)
    assert {(answer.verdict, answer.writer) for answer in map(groups.save, "abc")} == {
        (BarrierAction.FAILED, "c")
    }


def test_a_restarted_lighthouse_learns_of_a_takeover_from_the_reports():
    groups = Groups()
    groups.save("b")
    groups.save("c", writer="c", term=1)
    assert groups.save("b").awaited == ("c",)


def test_a_job_that_is_launched_again_writes_its_output_again():
    groups = Groups()
    groups.save("a", written=SAVE)
    groups.barrier_service.closed("a")
    again = groups.save("a", process=Process("a", "2"), committed=False, written=frozenset())
    assert again.verdict is BarrierAction.WRITE


def test_a_barrier_after_the_last_step_waits_for_all_live_groups():
    groups = Groups()
    groups.ask("c")
    assert groups.barrier("a").awaited == ("b", "c")
    groups.now_ms += GONE_MS
    assert groups.barrier("a").awaited == ("c",)
    assert groups.barrier("c").verdict is groups.barrier("a").verdict is BarrierAction.CONTINUE
    assert groups.barrier("c", 2).awaited == ("a",)


@pytest.mark.parametrize(("passed", "writer"), [(0, "b"), (1, "a")])
def test_the_writer_role_moves_in_a_barrier_unless_the_writer_has_passed_it(passed, writer):
    groups = Groups()
    groups.barrier("a", passed)
    groups.barrier_service.closed("a")
    groups.barrier("b")
    groups.now_ms += GONE_MS
    answer = groups.barrier("b")
    assert (answer.verdict, answer.writer) == (BarrierAction.CONTINUE, writer)


def test_a_barrier_between_steps_waits_only_for_the_writer():
    groups = Groups()
    assert groups.ask("b", barriers=1, waits_for=WRITER_BARRIER).awaited == ("a",)
    groups.ask("a", barriers=1)
    assert groups.ask("b").verdict is BarrierAction.CONTINUE


def test_before_the_first_step_a_live_writer_is_awaited_and_never_replaced():
    groups = Groups(head=None)
    assert groups.barrier("b").verdict is BarrierAction.WAIT
    for _ in range(3):
        groups.ask("a")
        groups.now_ms += TIMEOUTS.timeout_ms
        assert groups.barrier("b").awaited == ("a",)
    assert groups.barrier("a").verdict is groups.barrier("b").verdict is BarrierAction.CONTINUE


@pytest.mark.parametrize(("before", "limit_ms"), [("", 1_800_000), ("failed", 60_000), ("trained", 60_000)])
def test_before_the_first_step_an_absent_writer_is_reported(before, limit_ms):
    groups = Groups(head=None)
    if before == "failed":
        groups.ask("a", reached=frozenset({START}), failed=frozenset({START}))
        groups.barrier_service.closed("a")
    elif before == "trained":
        groups.training("a")
        groups.view = replace(groups.view, peers=())
    groups.barrier("b")
    groups.now_ms += limit_ms - 1
    assert groups.barrier("b").verdict is BarrierAction.WAIT
    groups.now_ms += 1
    assert groups.barrier("b").verdict is BarrierAction.NO_WRITER


@pytest.mark.parametrize(
    ("ended", "verdict"), [("replica_0", BarrierAction.NO_WRITER), ("replica_10", BarrierAction.WAIT)]
)
def test_before_the_first_step_a_writer_that_is_not_started_again_is_not_awaited(ended, verdict):
    groups = Groups(head=None)
    assert groups.barrier("b").verdict is BarrierAction.WAIT
    groups.barrier_service.groups_ended([ended])
    assert groups.barrier("b").verdict is verdict


@pytest.mark.parametrize("change", ["another launch", "started after all"])
def test_a_writer_that_has_ended_is_awaited_again(change):
    groups = Groups(head=None)
    groups.barrier("b")
    groups.barrier_service.groups_ended(["replica_0"])
    if change == "another launch":
        groups.ask("b", process=Process("b", "2"))
    else:
        groups.barrier_service.groups_ended([])
    assert groups.barrier("b").verdict is BarrierAction.WAIT


@pytest.mark.parametrize(
    ("writer", "limit_ms"), [("is late", 1_800_000), ("died", 60_000), ("exited", 60_000)]
)
def test_a_run_with_no_step_left_waits_long_only_for_a_writer_that_has_not_started(writer, limit_ms):
    groups = Groups(head=None)
    if writer == "died":
        groups.ask("a")
        groups.barrier_service.closed("a")
    groups.barrier_service.exited(Process("replica_0" if writer == "exited" else "replica_10", "1"))
    groups.ask("b", reached=frozenset({FINISHED}))
    groups.barrier("b")
    groups.now_ms += limit_ms - 1
    assert groups.barrier("b").verdict is BarrierAction.WAIT
    groups.now_ms += 1
    assert groups.barrier("b").verdict is BarrierAction.NO_WRITER


@pytest.mark.parametrize(
    ("other", "is_relieved"),
    [
        ("trains", True),
        ("trains again from an older step", False),
        ("has shut down", True),
        ("has trained it again", True),
        ("has fetched it", True),
        ("has died", False),
        ("has left the run", False),
        ("holds an older step", False),
    ],
)
def test_a_group_that_resumes_from_the_last_step_learns_who_else_writes_its_output(other, is_relieved):
    groups = Groups()
    heads = {
        "has trained it again": replace(HEAD, quorum_id=HEAD.quorum_id + 1),
        "has left the run": replace(HEAD, digest=LEAVING),
        "holds an older step": replace(HEAD, step=HEAD.step - 1),
    }
    if other == "trains":
        groups.training("b")
    elif other == "trains again from an older step":
        groups.training("b", HEAD.step - 2)
        groups.view = replace(groups.view, quorum=replace(groups.view.quorum, id=HEAD.quorum_id + 1))
    else:
        groups.ask("b", head=heads.get(other, HEAD), committed=other != "has fetched it")
    if other == "has died":
        groups.barrier_service.closed("b")
    question = RESUMED.format(step=HEAD.step, quorum_id=HEAD.quorum_id)
    answer = groups.ask("a", head=None, committed=False, waits_for=question)
    assert (answer.verdict, answer.awaited) == (
        (BarrierAction.RELIEVED, ("b",)) if is_relieved else (BarrierAction.CONTINUE, ())
    )


@pytest.mark.parametrize(
    ("step", "writer", "is_awaited"),
    [(HEAD.step, "a", True), (HEAD.step - 1, "a", False), (HEAD.step, "", False)],
)
def test_a_first_group_is_awaited_while_it_writes_the_same_step_from_a_checkpoint(step, writer, is_awaited):
    groups = Groups()
    groups.ask("a", head=None, writer=writer, reached=frozenset({NO_STEP_LEFT.format(step=step)}))
    groups.save("b")
    groups.now_ms += GONE_MS
    groups.ask("a")
    assert groups.save("b").verdict is (BarrierAction.WAIT if is_awaited else BarrierAction.WRITE)


@pytest.mark.parametrize("is_new_launch", [False, True])
def test_a_group_that_has_finished_releases_the_first_barriers_only_in_its_own_launch(is_new_launch):
    groups = Groups()
    groups.ask("a", reached=frozenset({FINISHED}))
    groups.ask("b", reached=frozenset({FINISHED} if is_new_launch else ()))
    groups.ask("b", process=Process("b", "2"), head=None, committed=False, writer="", reached=frozenset())
    groups.now_ms += 1_000
    groups.ask("a")
    assert groups.barrier("b").verdict is (BarrierAction.WAIT if is_new_launch else BarrierAction.CONTINUE)


def test_a_writer_that_has_joined_too_late_for_a_save_is_taken_over_once_it_is_not_writing():
    groups, model = Groups(), frozenset({"model"})
    late = {"committed": False, "barriers": 1, "reached": model}
    assert groups.ask("a", waits_for="model", **late).verdict is BarrierAction.WRITE
    assert groups.save("b").awaited == ("a",)
    groups.ask("a", waits_for="", written=model)
    assert groups.save("b").verdict is BarrierAction.WRITE


def test_a_barrier_waits_for_a_paused_group():
    groups = Groups()
    groups.ask("c")
    for _ in range(15):
        groups.now_ms += 10_000
        groups.barrier("b")
        assert groups.barrier("a").awaited == ("c",)


@pytest.mark.parametrize(
    ("silent_ms", "verdict"), [(150_000, BarrierAction.WAIT), (300_000, BarrierAction.WRITE)]
)
def test_a_writer_that_pauses_before_it_reports_its_last_step_keeps_its_role(silent_ms, verdict):
    groups = Groups()
    groups.ask("a", head=Head(4, 3))
    groups.now_ms += silent_ms
    groups.save("b")
    groups.now_ms += GONE_MS
    assert groups.save("b").verdict is verdict


@pytest.mark.parametrize(
    ("waits_for", "state", "writer"),
    [(WRITER_BARRIER, "lost", "b"), (WRITER_BARRIER, "member", "a"), (BARRIER, "lost", "a")],
)
def test_between_steps_a_silent_writer_is_awaited_only_until_the_quorum_loses_it(waits_for, state, writer):
    groups = Groups()
    groups.ask("a", head=Head(4, 3))
    groups.view = JobView(
        1, None, "", "", (PeerView(Process("a", "1"), False, False, state, None, "", 0),), ()
    )
    for _ in range(2):
        groups.now_ms += GONE_MS
        answer = groups.ask("b", barriers=1, waits_for=waits_for)
    assert answer.writer == writer


@pytest.mark.parametrize(
    ("barrier", "later_ms", "verdict"),
    [
        (2, 0, BarrierAction.CONTINUE),
        (3, 0, BarrierAction.WAIT),
        (2, TIMEOUTS.timeout_ms, BarrierAction.WAIT),
    ],
)
def test_a_writer_that_has_just_failed_to_start_is_awaited_only_in_barriers_that_it_has_not_reached(
    barrier, later_ms, verdict
):
    groups = Groups(head=None)
    groups.ask("a", barriers=2, committed=False, reached=frozenset({START}), failed=frozenset({START}))
    groups.barrier_service.closed("a")
    groups.now_ms += later_ms
    groups.ask("b", committed=False)
    assert groups.barrier("b", barrier).verdict is verdict


@pytest.mark.parametrize(
    ("incarnation", "verdict"), [("1", BarrierAction.CONTINUE), ("2", BarrierAction.WAIT)]
)
def test_a_writer_that_has_ended_without_a_step_releases_only_those_that_have_met_it(incarnation, verdict):
    groups = Groups(head=None)
    groups.barrier("b")
    groups.barrier("a")
    groups.barrier_service.closed("a")
    assert groups.ask("b", process=Process("b", incarnation)).verdict is verdict


def test_a_writer_that_restarts_after_a_failed_start_is_awaited_again():
    groups = Groups(head=None)
    groups.ask("a", barriers=2, reached=frozenset({START}), failed=frozenset({START}))
    groups.ask("a", process=Process("a", "2"), barriers=0, reached=frozenset(), failed=frozenset())
    assert groups.barrier("b").awaited == ("a",)
    groups.barrier_service.closed("a")
    assert groups.barrier("b").verdict is BarrierAction.WAIT


def test_a_restarted_group_passes_the_first_barriers_at_once():
    groups = Groups(head=None)
    groups.training("a")
    assert groups.barrier("b").verdict is BarrierAction.CONTINUE


@pytest.mark.parametrize(
    ("writer", "verdict"),
    [
        ("has not begun", BarrierAction.WRITE),
        ("is writing", BarrierAction.WAIT),
        ("holds the GIL", BarrierAction.WAIT),
        ("has lost a rank", BarrierAction.WRITE),
        ("has died", BarrierAction.WRITE),
        ("has restarted", BarrierAction.WRITE),
        ("has failed", BarrierAction.WRITE),
        ("has written and died", BarrierAction.CONTINUE),
    ],
)
def test_the_next_writer_learns_at_once_whether_a_save_is_missing(writer, verdict):
    groups = Groups()
    groups.ask("a", reached=frozenset() if writer == "has not begun" else SAVE)
    if writer not in ("holds the GIL", "has lost a rank"):
        groups.training("a")
    if writer == "holds the GIL":
        groups.now_ms += GONE_MS
    if writer == "has failed":
        groups.ask("a", failed=SAVE)
    if writer == "has written and died":
        groups.ask("a", written=SAVE)
    if writer == "has restarted":
        groups.ask("a", process=Process("a", "2"), head=None, reached=frozenset())
    if writer.endswith("died"):
        groups.barrier_service.closed("a")
    assert groups.ask("b", writer="", waits_for=OVERDUE + "save").verdict is verdict


def test_a_group_that_has_loaded_waits_only_for_live_groups_that_are_loading():
    groups = Groups(head=None)
    groups.ask("c", reached=frozenset({LOADING}))
    assert groups.ask("b", waits_for=LOADING).awaited == ("c",)
    groups.barrier_service.closed("c")
    assert groups.ask("b").verdict is BarrierAction.CONTINUE
