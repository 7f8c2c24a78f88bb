"""The Lighthouse tells the runs of one job apart (rules L14 to L16)."""

from __future__ import annotations

from pathlib import Path

import pytest
from core_driver import Driver, process

from lighthouse.common.messages import FINISHED, Finish, Head, Identity, Position, Progress
from lighthouse.core.interface import ExitSeen
from lighthouse.core.run_traits import LAUNCHER, START, restart_key
from lighthouse.server.storage import SqliteStorage

PROGRAM, FLAG, FOLDER, SETTING = COMPARED = "program", "--slope", "output folder", "steps in job.toml"
USUAL = dict.fromkeys((*COMPARED, START), "usual")
LAST = 40


def start(
    driver: Driver,
    name: str,
    *changed: str,
    attempt: int = 0,
    named: bool = False,
    own: str = "",
    command: str = "",
) -> None:
    """Start a group under a new torchrun or, with ``attempt``, under that of its first process."""
    traits = USUAL | dict.fromkeys(changed, "changed") | ({own: name} if own else {})
    driver.hellos[name]["identity"] = Identity(traits, name[0] if attempt else name, attempt, named, command)
    driver.connect(name)
    driver.ask(name)


def running(*changed: str) -> Driver:
    driver = Driver(expected_replicas=3)
    for name in "abc":
        start(driver, name, *changed, command="train")
    for name in "abc":
        driver.steps[process(name)] = LAST - 2
        driver.heartbeat(name, 1)
    return driver


def closing() -> Driver:
    """c has died, and the others have taken the last step and shut their Managers down."""
    driver = running()
    driver.disconnect("c")
    driver.wait(200)
    driver.ask_fenced("a b", Head(LAST - 2, driver.quorum.id))
    last = driver.quorum.id
    for name in "ab":
        driver.ask(
            name, Position(last, Head(LAST, last), None, True, None, Progress(LAST, FINISHED, 2)), True
        )
    return driver


def succeed(driver: Driver, names: str) -> Driver:
    for name in names:
        driver.event(ExitSeen(process(name), Finish(LAST, writer="a")))
    return driver


def fate(driver: Driver, name: str) -> str:
    for answer in driver.retired(name):
        return "dismissed" if answer.finished else "refused" if answer.refused else "rejected"
    return "admitted"


def losses(driver: Driver) -> list[int]:
    return [line.fields["lost_steps"] for line in driver.log if "lost_steps" in line.fields]


@pytest.mark.parametrize("trait", COMPARED)
@pytest.mark.parametrize(("name", "attempt"), [("d", 0), ("a2", 0), ("c2", 0), ("c2", 1)])
def test_one_difference_is_refused_whether_the_name_is_new_taken_or_vacant(
    trait: str, name: str, attempt: int
) -> None:
    driver = running()
    driver.exit_seen("c")
    start(driver, name, trait, attempt=attempt, command="train")
    (answer,) = driver.retired(name)
    assert answer.refused and f"({trait})" in answer.reason and "TORCHFT_PLUS_JOB_ID" in answer.reason
    assert driver.core.is_outsider(process(name))
    start(driver, "c3", command="train")
    driver.ask_fenced("a b")
    assert driver.members == "a b c3"


def test_a_refusal_begins_no_round() -> None:
    driver = running()
    start(driver, "d", FLAG)
    assert fate(driver, "d") == "refused" and not driver.round


def test_the_first_quorum_has_only_groups_of_one_run() -> None:
    driver = Driver(expected_replicas=2)
    start(driver, "a")
    start(driver, "b", FOLDER)
    start(driver, "b2")
    assert fate(driver, "b") == "refused" and driver.members == "a b2"


@pytest.mark.parametrize(("trait", "expected"), [("--verbose", "refused"), ("plots.py", "admitted")])
def test_a_further_flag_is_a_difference_and_a_further_module_is_none(trait: str, expected: str) -> None:
    driver = running()
    start(driver, "d", trait)
    assert fate(driver, "d") == expected
    driver = running(trait)
    start(driver, "d")
    assert fate(driver, "d") == expected


def test_a_group_that_lacks_a_trait_opens_the_run_to_no_other() -> None:
    driver = running("plots.py")
    start(driver, "d")
    start(driver, "e", own="plots.py")
    assert (fate(driver, "d"), fate(driver, "e")) == ("admitted", "refused")


def test_a_restarted_lighthouse_readmits_a_member_of_its_last_quorum() -> None:
    before = running()
    driver = Driver(before.record)
    for name in "ab":
        driver.hellos[name] = before.hellos[name]
        driver.connect(name, before.quorum)
    driver.exit_seen("c")
    start(driver, "c2", FLAG)
    start(driver, "c3")
    assert (fate(driver, "c2"), fate(driver, "c3")) == ("refused", "admitted")


@pytest.mark.parametrize("attempt", [0, 1])
def test_a_group_that_came_while_the_members_were_disconnected_is_refused_when_they_return(
    attempt: int,
) -> None:
    driver = running()
    quorum = driver.quorum
    driver.exit_seen("c")
    for name in "ab":
        driver.disconnect(name)
    start(driver, "c2", SETTING, attempt=attempt)
    driver.connect("a", quorum)
    assert (fate(driver, "a"), fate(driver, "c2")) == ("admitted", "refused")


@pytest.mark.parametrize("attempt", [0, 1])
def test_groups_that_all_restart_after_an_edit_train_together(attempt: int) -> None:
    driver = running()
    for name in "abc":
        driver.exit_seen(name)
    for name in ("a2", "b2", "c2"):
        start(driver, name, SETTING, attempt=attempt)
    assert driver.members == "a2 b2 c2"


@pytest.mark.parametrize("attempt", [0, 1])
def test_a_late_restart_after_an_edit_does_not_train_again(attempt: int) -> None:
    driver = succeed(closing(), "ab")
    start(driver, "c2", SETTING, command="train", attempt=attempt)
    driver.wait(61_000, "c2")
    assert fate(driver, "c2") == "dismissed"


def test_a_job_id_or_a_launcher_vouches_for_a_group() -> None:
    for changed, options in (((), {"named": True}), ((LAUNCHER,), {})):
        driver = running(*changed)
        driver.exit_seen("c")
        start(driver, "c2", *USUAL, *changed, **options)
        assert fate(driver, "c2") == "admitted"


def test_a_second_launcher_is_refused_until_the_first_has_ended() -> None:
    driver = running(LAUNCHER)
    start(driver, "d", FOLDER, own=LAUNCHER)
    assert fate(driver, "d") == "refused"
    for name in "abc":
        driver.exit_seen(name)
    start(driver, "d2", own=LAUNCHER)
    driver.wait(61_000, "d2")
    assert driver.members == "d2" and not losses(driver)


def test_a_group_without_traits_is_neither_refused_nor_dismissed() -> None:
    for driver in (running(), succeed(closing(), "ab")):
        driver.exit_seen("c")
        driver.connect("c2")
        driver.ask("c2")
        driver.wait(70_000, "a b c2")
        assert fate(driver, "c2") == "admitted"


@pytest.mark.parametrize(("before", "after"), [("a", ""), ("", "a")])
def test_a_restart_does_not_hide_an_error_after_training(before: str, after: str) -> None:
    driver = succeed(closing(), before)
    driver.exit_seen("b")
    start(driver, "b2", attempt=1)
    assert fate(succeed(driver, after), "b2") == "refused"


def test_members_take_precedence_after_a_restart_of_the_lighthouse() -> None:
    before = running()
    driver = Driver(before.record)
    start(driver, "d", FLAG)
    driver.hellos["a"] = before.hellos["a"]
    driver.connect("a", before.quorum)
    assert (fate(driver, "a"), fate(driver, "d")) == ("admitted", "refused")


def test_a_late_group_is_dismissed_only_when_the_writer_has_succeeded() -> None:
    driver = succeed(closing(), "b")
    start(driver, "c2", attempt=1)
    driver.wait(200_000, "c2")
    assert fate(driver, "c2") == "admitted" and driver.waiting == "for a to exit after training"
    assert fate(succeed(driver, "a"), "c2") == "dismissed"


def test_a_late_group_needs_no_checkpoint_unless_the_writer_has_failed() -> None:
    assert not running().core.view(0).late
    for driver in (closing(), succeed(closing(), "ab")):
        assert set(driver.core.view(driver.now_ms).late) == {"c", restart_key("c", USUAL)}
    driver = succeed(closing(), "b")
    driver.exit_seen("a")
    assert not driver.core.view(driver.now_ms).late


def test_a_group_that_is_joining_when_the_holders_exit_is_dismissed() -> None:
    driver = running()
    driver.exit_seen("c")
    start(driver, "c2")
    driver.ask_fenced("a b", Head(LAST, driver.quorum.id))
    succeed(driver, "ab").ask("c2", Position(driver.quorum.id, driver.quorum.base))
    assert fate(driver, "c2") == "dismissed" and not losses(driver)


@pytest.mark.parametrize("succeeded", ["b", "ab"])
def test_a_writer_that_is_restarted_trains_again(succeeded: str) -> None:
    driver = succeed(closing(), succeeded)
    start(driver, "a2", attempt=1)
    start(driver, "c2", attempt=1)
    driver.wait(61_000, "a2 c2")
    assert driver.members == "a2 c2" and losses(driver) == [LAST]


def test_a_group_that_left_early_has_not_finished_the_run() -> None:
    driver = running()
    driver.event(ExitSeen(process("a"), Finish(10, "a")))
    for name in "bc":
        driver.exit_seen(name)
    for name in ("b2", "c2"):
        start(driver, name, attempt=1)
    driver.wait(61_000, "b2 c2")
    assert driver.members == "b2 c2" and losses(driver) == [LAST - 2]


def test_the_end_outlasts_the_lighthouse_and_the_start_of_the_next_run(tmp_path: Path) -> None:
    store = SqliteStorage(tmp_path / "store")
    store.store("job", None, succeed(closing(), "ab").record)
    driver = Driver(store.load("job"), expected_replicas=2)
    store.close()
    start(driver, "a2")
    start(driver, "b2")
    start(driver, "c2", attempt=1)
    assert driver.members == "a2 b2" and not losses(driver) and fate(driver, "c2") == "dismissed"


@pytest.mark.parametrize("succeeded", ["", "ab"])
@pytest.mark.parametrize("order", ["a2 b2 c2", "c2 b2 a2"])
def test_a_rerun_of_the_same_command_trains(order: str, succeeded: str) -> None:
    driver = succeed(closing(), succeeded)
    for name in order.split():
        start(driver, name)
        driver.wait(20_000, order)
    assert driver.members == "a2 b2 c2" and not losses(driver) and driver.logged("a new run begins") == 1


def test_a_schedulers_late_restart_is_dismissed_once() -> None:
    driver = succeed(closing(), "ab")
    start(driver, "c2")
    driver.until(lambda: fate(driver, "c2") == "dismissed", 60_000, "c2")
    start(driver, "c3")
    driver.wait(61_000, "c3")
    assert driver.members == "c3"


@pytest.mark.parametrize(
    ("name", "changed", "pause_ms"), [("a2", [], 0), ("c2", [FLAG], 0), ("c2", [], 1_800_000)]
)
def test_any_other_single_group_begins_a_new_run(name: str, changed: list[str], pause_ms: int) -> None:
    driver = succeed(closing(), "ab")
    driver.wait(pause_ms)
    start(driver, name, *changed)
    driver.wait(61_000, name)
    assert driver.members == name and not losses(driver)


@pytest.mark.parametrize(("changed", "lost"), [([], [LAST - 2]), ([FLAG], [])])
def test_only_the_same_run_inherits_the_loss_of_a_killed_one(changed: list[str], lost: list[int]) -> None:
    driver = running()
    for name in "abc":
        driver.disconnect(name)
    driver.wait(5_000)
    for name in ("a2", "b2", "c2"):
        start(driver, name, *changed)
    driver.wait(5_000, "a2 b2 c2")
    assert driver.members == "a2 b2 c2" and losses(driver) == lost


def test_groups_that_shut_down_in_a_crash_have_not_finished() -> None:
    driver = closing()
    for name in "ab":
        driver.exit_seen(name)
    for name in ("c2", "a2", "b2"):
        start(driver, name, attempt=1)
    assert driver.members == "a2 b2 c2" and losses(driver) == [LAST]
