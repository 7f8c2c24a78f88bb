"""How the Lighthouse follows an order to save, and what ``torchft-plus save`` makes of its answers."""

import pytest

from lighthouse import tools
from lighthouse.calls import LighthouseUnreachable
from lighthouse.cli import main
from lighthouse.history.event import Event
from lighthouse.history.step_unit import StepUnit
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.save_orders import ATTEMPTS, SaveOrders
from lighthouse.server.threaded import LighthouseServer


class Run:
    """A job after its tenth commit, which has got one order."""

    def __init__(self, steps_per_commit=1):
        self.orders = SaveOrders()
        self.unit = StepUnit(steps_per_commit)
        self.step = 10
        self.now_s = 0.0
        self.sent = []
        self.ask()

    def ask(self, steps=0, seconds=0.0, is_over=False):
        self.step += steps
        self.now_s += seconds
        answer = self.orders.ask("mine", self.step, self.unit, is_over, self.now_s)
        self.sent += filter(None, [answer.to_send])
        return answer

    def log(self, kind, group="a", **fields):
        self.orders.add(Event(group, 0, self.now_s, kind, group, {"commit": self.step} | fields), self.step)

    def take(self, group="a", refused=False):
        self.log("save_order", group, id=self.sent[-1], refused=refused)


def test_only_a_save_of_the_orders_step_or_a_later_one_answers_it():
    run = Run(steps_per_commit=20)
    run.log("saved", path="old")
    assert run.ask(steps=1).text == "waiting for the next sync"
    run.take()
    assert run.ask().is_open
    run.log("saved", path="new")
    run.log("saved", path="only weights", resumable=False)
    answer = run.ask()
    assert (answer.text, answer.is_open, answer.has_failed) == (
        "step 220 (sync 11) is saved in new",
        False,
        False,
    )


def test_a_slow_write_and_a_slow_step_get_no_second_attempt():
    run = Run()
    assert run.ask(seconds=9_000).is_open
    run.take()
    run.log("saving")
    run.log("saved", commit=5)  # An earlier write in the background.
    assert run.ask(steps=500, seconds=9_000).text == "a is writing a checkpoint" and len(run.sent) == 1


def test_the_order_is_repeated_if_nobody_takes_over_from_a_dead_writer():
    run = Run()
    run.take("b")
    run.log("saving")
    run.log("lost", "lighthouse", replica_id="a")
    assert not run.ask(steps=1, seconds=60).to_send
    assert run.ask(steps=2).to_send
    run.take("b")
    run.log("saved", "b", path="there")
    assert run.ask().text == "step 13 is saved in there"


def test_saves_that_keep_failing_fail_the_order_with_their_cause():
    run = Run()
    while (answer := run.ask(steps=3, seconds=60)).is_open:
        run.take()
        run.log("not_saved", text="the disk is full")
    assert answer.has_failed and "the disk is full" in answer.text and len(run.sent) == ATTEMPTS


def test_the_order_is_refused_only_if_no_group_has_a_place():
    run = Run()
    run.take("b", refused=True)
    assert run.ask().is_open and "no place to save" in run.ask(seconds=60).text
    run.take()
    assert run.ask(seconds=60).is_open


def test_the_end_of_the_run_ends_the_order():
    run = Run()
    assert run.ask(is_over=True).has_failed
    run.take()
    run.log("saved", path="weights", resumable=False)
    assert run.ask().is_open
    assert run.ask(is_over=True).text == "step 10 is saved in weights, but training cannot resume from it"


OPEN = pb.ActReply(sentence="waiting", is_open=True)
SAVED = pb.ActReply(sentence="step 3 is saved")


@pytest.mark.parametrize(
    ("replies", "status", "text"),
    [
        ([OPEN, LighthouseUnreachable("down"), ValueError("no group yet"), SAVED], 0, "step 3 is saved"),
        ([pb.ActReply(is_open=True, progress=mark) for mark in range(50)] + [SAVED], 0, "step 3 is saved"),
        ([OPEN] * 50, 1, "no progress for 5 s (waiting)"),
        ([OPEN, pb.ActReply(sentence="the disk is full", has_failed=True)], 1, "the disk is full"),
    ],
    ids=["a new Lighthouse", "slow", "stuck", "failed"],
)
def test_the_command_waits_while_the_run_makes_progress(replies, status, text, monkeypatch, capsys):
    asked = []

    def ask(address, job_id, order, security):
        asked.append(order)
        if isinstance(reply := replies[len(asked) - 1], Exception):
            raise reply
        return reply

    class Clock:
        monotonic = staticmethod(lambda: len(asked))
        sleep = staticmethod(lambda _: None)

    monkeypatch.setattr(tools, "ask_for_save", ask)
    monkeypatch.setattr(tools, "time", Clock)
    assert main(["save", "127.0.0.1:1", "--timeout-s", "5"]) == status
    assert text in capsys.readouterr()[bool(status)] and len(set(asked)) == 1


def test_a_lighthouse_without_groups_refuses_at_once(capsys):
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1) as server:
        assert main(["save", server.address()]) == 2
    assert "no group has connected" in capsys.readouterr().err
