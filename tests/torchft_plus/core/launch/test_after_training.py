"""The time after the last step: the launcher waits for the scripts, and its verdict follows the writer's fate."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from support.launching import scripted
from support.policy_driver import GRACE_MS, STOP, A, B, C, Policy, exited, gone, start, terminated

from lighthouse.history.event import Event
from lighthouse.history.output import Output
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.policy.interface import Emit, End, Finishing, Kill, Progressed

LIMIT_MS = 14_400_000
SLOW_SAVE = "time.sleep(1); Path('model').touch()"


def completed(name: str) -> Finishing:
    return Finishing(name, completed=True)


@pytest.mark.parametrize(
    "events",
    [
        [completed(A), completed(B), exited(B, 0, 0, True), exited(B, 1, 0, True), gone(B)],
        [exited(B, 0, 0, True), exited(B, 1, 0, True), gone(B), completed(A)],
        [exited(B, 0, 0, True), exited(B, 1, 0, True), gone(B), Progressed(A), Finishing(A)],
        [exited(A, 1, 0, True), exited(B, 0, 0, True), exited(B, 1, 0, True), gone(B)],
    ],
    ids=["shut down first", "read after the other's exit", "about to finish", "one rank has exited"],
)
def test_a_group_at_its_end_is_killed_only_at_the_limit(events: list) -> None:
    policy = Policy((A, B), ranks=2, trained="ab")
    assert policy.at(5, *events) == []
    killing, kill = policy.next_at(5 + LIMIT_MS)
    assert isinstance(killing, Emit) and "finish_timeout_s = 14400" in killing.fields["reason"]
    assert kill == Kill(A) and policy.at(LIMIT_MS + 9, gone(A)) == [End(True, "all groups have ended")]


def test_a_restarted_group_is_stopped_while_the_others_still_save() -> None:
    policy = Policy(trained="ab")
    assert policy.at(5, completed(A)) == []
    assert policy.at(6, completed(B)) == terminated(C)


def test_groups_get_the_usual_grace_if_the_run_had_no_step_left() -> None:
    policy = Policy((A, B), trained="")
    assert policy.at(5, completed(A)) == []
    assert policy.next_at(5 + GRACE_MS) == terminated(B)


def test_a_completed_group_is_restarted_only_if_training_continues() -> None:
    policy = Policy((A, B), trained="ab")
    policy.at(5, completed(A))
    assert policy.die(A, 6, 1) == [Kill(A)] and policy.deadline_ms() is None
    policy.at(7, Finishing(A))
    assert policy.next_at(7) == [start(A)]


def test_a_group_with_more_steps_to_take_gets_the_long_limit_for_each() -> None:
    policy = Policy((A, B), trained="ab")
    policy.at(5, Finishing(B))
    policy.finish(A, 6)
    policy.at(7, Finishing(B, at_end=False))
    assert policy.deadline_ms() == 7 + LIMIT_MS
    policy.at(8, Progressed(B))
    assert policy.next_at(8 + LIMIT_MS) == terminated(B)


def test_a_restarted_writer_that_has_been_replaced_is_stopped() -> None:
    policy = Policy((A, B), trained="b")
    policy.at(5, Finishing(A), completed(B))
    assert policy.at(7, Finishing(A, at_end=False, is_replaced=True)) == terminated(A)


def test_a_group_that_finishes_early_sets_no_short_limit_for_the_others() -> None:
    policy = Policy(trained="abc")
    policy.at(5, replace(exited(A, 0, 0, True), is_behind=True), gone(A))
    assert policy.deadline_ms() == 5 + LIMIT_MS
    policy.finish(B, 9)
    assert policy.next_at(9 + GRACE_MS) == terminated(C)


def test_a_takeover_before_the_last_step_does_not_name_the_final_writer() -> None:
    output = Output()
    output.add(Event("b", 0, 0.0, "took_over", fields={"step": 3, "previous": "a", "complete": False}))
    output.add(Event("b", 0, 0.0, "end", fields={"step": 4, "done": True, "writer": "a"}))
    assert (output.writer, output.reservations()) == ("a", [])


@pytest.mark.parametrize("writer", ["a", "b"])
def test_a_group_that_joins_after_the_last_step_gives_a_reservation_only_as_the_writer(writer: str) -> None:
    output = Output()
    output.add(Event("b", 0, 0.0, "catching_up", fields={"base_step": 4}))
    output.add(Event("b", 0, 0.0, "quorum", fields={"base_step": 4, "members": ["b"]}))
    output.add(Event("b", 0, 0.0, "end", fields={"step": 4, "done": True, "writer": writer}))
    assert bool(output.reservations()) == (writer == "b")


def test_a_takeover_from_a_writer_that_joined_after_the_last_step_gives_a_reservation() -> None:
    output = Output()
    output.add(Event("b", 0, 0.0, "catching_up", fields={"base_step": 4}))
    output.add(Event("b", 0, 0.0, "quorum", fields={"base_step": 4, "members": ["b", "c"]}))
    output.add(Event("b", 0, 0.0, "start"))
    output.add(Event("c", 0, 0.0, "took_over", fields={"step": 4, "previous": "b", "complete": True}))
    (reservation,) = output.reservations()
    assert reservation.code == "late_writer" and reservation.text.startswith("b ")


@pytest.mark.parametrize(("kind", "fields"), [("exit", {"first": True}), ("host", {"state": "lost"})])
def test_a_script_that_resumes_from_the_last_step_voids_the_claim_of_a_dead_writer(kind, fields) -> None:
    output = Output()
    output.add(Event("launcher", 0, 0.0, "run", fields={"groups": ["a", "b"]}))
    output.add(Event("b", 0, 0.0, "took_over", fields={"step": 4, "previous": "a", "complete": True}))
    output.add(Event("launcher", 0, 0.0, kind, fields={"replica_id": "b"} | fields))
    output.add(Event("a", 0, 0.0, "end", fields={"step": 4, "done": True, "writer": ""}))
    assert output.writer == "a"


def test_a_stop_does_not_wait_for_the_limit() -> None:
    policy = Policy((A,), trained="a")
    policy.at(5, completed(A), STOP)
    assert policy.next_at(5 + GRACE_MS) == [Kill(A)]


def test_a_launcher_that_adopts_the_run_keeps_the_limit() -> None:
    policy, successor = Policy((A, B), trained="ab"), Policy((A, B))
    policy.at(5, completed(A), completed(B))
    policy.finish(B, 6)
    successor.restore(json.loads(json.dumps(policy.save(0))), 0, 1_000)
    assert successor.at(1_000, completed(A)) == [] and successor.deadline_ms() == 5 + LIMIT_MS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks", "after"),
    [
        (1, f"end()\nif not GROUP: wait_for_exit(1); {SLOW_SAVE}"),
        (2, f"if not (GROUP or RANK): wait_for_exit(1); wait_for_exit(0, 1); {SLOW_SAVE}\nend('', True)"),
    ],
    ids=["after shutdown", "without shutdown"],
)
def test_a_slow_final_save_is_waited_for(tmp_path: Path, ranks: int, after: str) -> None:
    table = f"stop_grace_s = 0.2\nranks_per_replica = {ranks}"
    status, output = scripted(tmp_path, table, AFTER=after).finish()
    assert status == 0 and (tmp_path / "model").exists() and "killed" not in output, output


@pytest.mark.variants(ci=3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "after"),
    [
        ("", "end()\nif not GROUP: wait_for_exit(1); die()"),
        ("", "end()\nif not GROUP: raise OSError('disk full')"),
        ("", "if not GROUP: die()\nwait_for_exit(0); end()"),
        ("ranks_per_replica = 2", "end()\nif (GROUP, RANK) == (0, 1): wait_for_exit(0); sys.exit(1)"),
        (
            "",
            "if GROUP: emit('took_over', step=5, previous='replica_0', complete=True)\nend(); sys.exit(GROUP)",
        ),
        ("replicas = 1", "end(''); sys.exit(1)"),
        ("", "if not GROUP: die()\nemit('catching_up', base_step=5); wait_for_exit(0); end('')"),
    ],
    ids=[
        "killed",
        "raises",
        "before its end",
        "another rank",
        "after a takeover",
        "the only group",
        "the only group with the state",
    ],
)
def test_a_writer_that_fails_gives_status_8(tmp_path: Path, table: str, after: str) -> None:
    never_returns = "if seen(f'replica_{GROUP}.{RANK}', 'start'): time.sleep(50)"
    run = scripted(tmp_path, table, BEFORE=never_returns, AFTER=after)
    status, output = run.finish()
    assert status == 8 and "Exit status 8: the output may be missing" in output, output
    dies_in_training = after.startswith("if not GROUP: die()")  # It is restarted unless the other ends first.
    assert dies_in_training or all(spawn["life"] == 1 for spawn in run.events("spawn"))
    assert summary_lines(read_history(run.folder).summary())[-1] == output.splitlines()[-1]


@pytest.mark.policy("scripts_killed")
@pytest.mark.slow
@pytest.mark.parametrize(("group", "expected"), [(0, 8), (1, 9)], ids=["the writer", "another group"])
def test_a_script_that_never_ends_is_announced_and_killed(tmp_path: Path, group: int, expected: int) -> None:
    status, output = scripted(
        tmp_path, "finish_timeout_s = 2", AFTER=f"end(); time.sleep(50 * (GROUP == {group}))"
    ).finish()
    assert status == expected and "Waiting for the script of replica_" in output, output
    assert f"replica_{group} is killed: its script did not end within launch.finish_timeout_s = 2" in output
    assert "[scripts_killed]" in output and "all promises kept" not in output


@pytest.mark.slow
@pytest.mark.parametrize("complete", [True, False])
def test_a_takeover_replaces_the_writer(tmp_path: Path, complete: bool) -> None:
    after = f"""
if not GROUP: end(); die()
wait_for_exit(0); emit('took_over', step=5, previous='replica_0', complete={complete}); end()"""
    run = scripted(tmp_path, AFTER=after)
    status, output = run.finish()
    assert status == 0 and len(run.events("spawn")) == 2, output
    assert ("the script's own code" in output.splitlines()[-1]) != complete


@pytest.mark.slow
def test_a_refusal_after_training_ends_the_run_with_its_message(tmp_path: Path) -> None:
    run = scripted(tmp_path, AFTER="end(); print('torchft-plus: this is a second Manager.'); sys.exit(2)")
    status, output = run.finish()
    assert status == 2 and len(run.events("spawn")) == 2, output
    assert "this is a second Manager" in run.summary()["reason"]


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "exiting"), [(1, True), (2, False)])
def test_a_shutdown_in_the_middle_of_training_does_not_count_as_finished(
    tmp_path: Path, groups: int, exiting: bool
) -> None:
    step = f"""
if (GROUP, LIFE, step) == (0, 1, 2): end(exiting={exiting}); sys.exit(1)
if (GROUP, step) == (1, 2): wait_for_exit(0)"""
    run = scripted(tmp_path, f"replicas = {groups}", STEP=step)
    status, output = run.finish()
    assert status == 0 and len(run.events("spawn")) == groups + 1, output


@pytest.mark.slow
@pytest.mark.parametrize(("save", "expected"), [(SLOW_SAVE, 0), ("die()", 8)], ids=["saves", "dies"])
def test_a_run_with_no_step_left_waits_for_a_writer_that_starts_late(tmp_path, save, expected):
    script = (
        f"if not GROUP: wait_for_exit(1); {save}\n"
        "emit('start', incarnation=os.environ['TORCHFT_PLUS_INCARNATION']); step = 5; end(''); sys.exit()"
    )
    status, output = scripted(tmp_path, "stop_grace_s = 0.2", BEFORE=script).finish()
    assert (status, (tmp_path / "model").exists()) == (expected, not expected), output
    assert "[ended_short]" not in output and "[group_absent]" not in output, output
    assert "exited before training finished" not in output, output


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["replica_0", pytest.param("", marks=pytest.mark.long)])
def test_a_group_that_is_stopped_in_its_final_save_is_waited_for(tmp_path: Path, writer: str) -> None:
    """Without a named writer, any group that has finished stands for it (E7). That variant therefore has only one."""
    pause = "os.system('kill -STOP $PPID; sleep 4; kill -CONT $PPID')"
    after = f"end({writer!r})\nif not GROUP: {pause}; Path('model').touch()"
    run = scripted(tmp_path, f"evicted_timeout_s = 0.1\nreplicas = {2 if writer else 1}", AFTER=after)
    status, output = run.finish()
    assert status == 0 and (tmp_path / "model").exists() and "killed" not in output, output
