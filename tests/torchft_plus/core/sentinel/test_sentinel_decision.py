"""The verdict: a pure function of the blocks, identical on every member."""

from __future__ import annotations

from torchft_plus.core.sentinel.decision import LAYOUT, Action, describe, items_of, judge, shown
from torchft_plus.core.sentinel.divergence_monitor import DivergenceMonitor
from torchft_plus.core.sentinel.options import option_text, option_values, options_digest
from torchft_plus.pb import peer_pb2 as pb

NAMES = ["a", "b", "c", "d"]


def digest(value: int, step: int = 7, slice_: int = 0, slices: int = 1, layout: int = 5) -> pb.SliceDigest:
    return pb.SliceDigest(
        step=step, quorum_id=3, slice=slice_, slices=slices, layout=layout, digest=value, filled=slices
    )


def block(*ranks: pb.RankEvidence, **fields: object) -> pb.ControlBlock:
    return pb.ControlBlock(evidence=ranks, **fields)  # type: ignore[arg-type]


def said(*digests: pb.SliceDigest, options: int = 1) -> pb.RankEvidence:
    return pb.RankEvidence(digests=digests, options=options)


def parts(options: dict[str, str] | None = None, **values: int) -> pb.RankEvidence:
    return pb.RankEvidence(
        names=list(values), parts=list(values.values()), option_values=options or {"o lr": "1"}
    )


def test_equal_digests_continue_the_run_and_are_recorded() -> None:
    finding = judge([block(said(digest(1)))] * 3, NAMES)
    assert finding.action is Action.GO_ON and len(finding.equal) == 1


def test_a_differing_digest_triggers_an_inspection() -> None:
    for rank in range(2):
        good, bad = [said(digest(1)), said(digest(1))], [said(digest(1)), said(digest(1))]
        bad[rank] = said(digest(2))
        finding = judge([block(*good), block(*bad), block(*good)], NAMES)
        assert finding.action is Action.INSPECT and finding.inspect is not None
        assert (finding.inspect.step, finding.inspect.slices) == (7, 1)


def test_only_the_same_label_is_compared() -> None:
    base = digest(1)
    others = [digest(2, step=6), digest(2, slice_=1, slices=2), digest(2, slices=2)]
    quorum = digest(2)
    quorum.quorum_id = 4
    for other in [*others, quorum]:
        assert judge([block(said(base)), block(said(other))], NAMES).action is Action.GO_ON
    late = judge([block(said(digest(9, step=6), base)), block(said(digest(8, step=6)))], NAMES)
    assert late.action is Action.INSPECT, "a digest that came a step late is compared all the same"


def test_a_layout_is_compared_where_a_cycle_begins_and_only_there() -> None:
    first = [block(said(digest(1, layout=5))), block(said(digest(2, layout=6)))]
    assert judge(first, NAMES).action is Action.INSPECT
    later = [
        block(said(digest(value, slice_=1, slices=2, layout=layout))) for value, layout in ((1, 5), (2, 6))
    ]
    assert judge(later, NAMES).action is Action.GO_ON


def test_options_are_compared_in_every_step() -> None:
    finding = judge([block(said()), block(said(options=2))], NAMES)
    assert finding.action is Action.INSPECT and finding.inspect == pb.SliceDigest()
    assert judge([block(said()), block(said(options=0))], NAMES).action is Action.GO_ON


def test_a_group_that_is_catching_up_is_not_compared() -> None:
    assert judge([block(said(digest(1))), block(), block(said(digest(1)))], NAMES).action is Action.GO_ON
    assert judge([block(said(digest(1))), block(), block(said(digest(2)))], NAMES).action is Action.INSPECT


def test_the_minority_of_each_part_is_condemned() -> None:
    good = parts(x=1, y=1)
    blocks = [block(good, inspects=True), block(parts(x=2, y=1)), block(good), block(parts(x=1, y=3))]
    finding = judge(blocks, NAMES)
    assert finding.action is Action.HEAL and finding.condemned == {1, 3}
    assert items_of(finding, 1) == ["x"] and items_of(finding, 3) == ["y"]
    assert describe(finding, NAMES, 7, 5) == (
        "at step 7 b in 'x' and d in 'y' differs from the majority; they were equal until step 5: fetching the majority's state"
    )


def test_a_difference_on_any_rank_condemns_its_group() -> None:
    good = parts(x=1)
    bad = [
        block(good, good, inspects=True),
        block(good, parts(x=2)),
        block(parts(x=9), good),
        block(good, good),
    ]
    assert judge(bad, NAMES).condemned == {1, 2}
    nobody_left = judge(
        [
            block(good, parts(x=2), parts(x=1), inspects=True),
            block(good, good, parts(x=3)),
            block(parts(x=4), good, good),
        ],
        NAMES,
    )
    assert nobody_left.action is Action.END, "each of three is condemned on another rank: there is no donor"


def test_without_a_majority_the_run_ends_or_warns() -> None:
    cases = [
        [parts(x=1), parts(x=2)],
        [parts(x=1), parts(x=2), parts(x=3)],
        [parts(x=1), parts(x=1), parts(x=2), parts(x=2)],
    ]
    for case in cases:
        blocks = [block(one, inspects=True) for one in case]
        assert judge(blocks, NAMES).action is Action.END
        warning = [block(one, inspects=True, warns=True) for one in case]
        assert judge(warning, NAMES).action is Action.WARN
        warning[0].warns = False
        assert judge(warning, NAMES).action is Action.END, "one that wants to end is enough"
    two = judge([block(one, inspects=True) for one in cases[0]], NAMES)
    assert "a bit has flipped" in describe(two, NAMES, 7, None) and "'x'" in describe(two, NAMES, 7, None)
    all_differ = judge([block(one, inspects=True) for one in cases[1]], NAMES)
    assert "local_buffers=" in describe(all_differ, NAMES, 7, 6)
    assert "flipped" not in describe(all_differ, NAMES, 7, 6)


def test_both_values_of_a_differing_option_are_reported() -> None:
    blocks = [block(parts({"optimizer group 1 lr": (0.1 * lr).hex()}), inspects=True) for lr in (1, 2)]
    finding = judge(blocks, NAMES)
    assert finding.action is Action.END
    assert "'optimizer group 1 lr': 0.1 at a, 0.2 at b" in describe(finding, NAMES, 7, 6)
    missing = judge([block(parts({"o lr": "1"}), inspects=True), block(parts({"o wd": "1"}))], NAMES)
    assert items_of(missing) == ["o lr", "o wd"]


def test_a_repeated_difference_after_a_heal_is_blamed_on_the_script() -> None:
    good, bad = parts(x=1), parts(x=2)
    blocks = [block(good, inspects=True), block(bad), block(good, healed=["b 0 x"])]
    finding = judge(blocks, NAMES)
    assert finding.action is Action.END and finding.relapsed == ("x",)
    assert "again after it was healed" in describe(finding, NAMES, 7, 6)
    for other in ("b 1 x", "a 0 x", "b 0 y"):
        del blocks[2].healed[:]
        blocks[2].healed.append(other)
        assert judge(blocks, NAMES).action is Action.HEAL


def test_a_difference_that_has_vanished_condemns_no_group() -> None:
    finding = judge([block(parts(x=1), inspects=True)] * 2, NAMES)
    assert finding.action is Action.GO_ON and not finding.differences


def test_no_inspection_is_repeated_after_all_groups_have_warned() -> None:
    blocks = [block(said(digest(value)), warns=True, warned=True) for value in (1, 2)]
    assert judge(blocks, NAMES).action is Action.GO_ON
    blocks[0].warned = False
    assert judge(blocks, NAMES).action is Action.INSPECT


def test_a_watch_tracks_the_last_equal_step_and_reports_complete_cycles() -> None:
    watch = DivergenceMonitor()
    told: list[dict[str, int]] = []
    for step in range(1, 31):
        one = said(digest(step, step=step, slice_=step % 3, slices=3))
        _, events = watch.examine([block(one), block(one)], NAMES, step)
        told += [fields for kind, fields in events if kind == "checked"]
    assert [event["step"] for event in told] == [11, 23], "all of a cycle, and ten commits at least"
    assert sum(event["commits"] for event in told) == 23
    bad = [block(said(digest(value, step=31, slice_=1, slices=3))) for value in (1, 2)]
    assert watch.examine(bad, NAMES, 31)[0].action is Action.INSPECT
    verdict = [block(parts(x=1), inspects=True), block(parts(x=2))]
    finding, events = watch.examine(verdict, NAMES, 31)
    assert finding.action is Action.END and watch.ends == events[0][1]["reason"]
    assert events[0][1]["equal_until"] == 28, "of the slice that differs"


def test_a_digest_of_the_whole_state_does_not_interrupt_the_cycle() -> None:
    watch = DivergenceMonitor()
    told: list[int] = []
    for step in range(1, 15):
        whole = [digest(step, step=step)] if step % 4 == 0 else []
        one = said(digest(step, step=step, slice_=step % 3, slices=3), *whole)
        told += [fields["step"] for _, fields in watch.examine([block(one)] * 3, NAMES, step)[1]]
    assert told == [11]
    watch.examine([block(said(digest(value, step=15))) for value in (1, 2)], NAMES, 15)
    _, events = watch.examine([block(parts(x=1), inspects=True), block(parts(x=2))], NAMES, 15)
    assert events[0][1]["equal_until"] == 12, "of the slice that was compared longest ago"


def inspection(*members: pb.RankEvidence, **fields: object) -> list[pb.ControlBlock]:
    """Return the blocks of an inspection round, with a joiner last."""
    return [*(block(one, inspects=True, **fields) for one in members), block()]


def verdict_on(*members: pb.RankEvidence, **fields: object) -> str:
    return describe(judge(inspection(*members, **fields), NAMES), NAMES, 7, None)


def test_the_newest_slice_that_differs_is_inspected_before_options() -> None:
    labels = [(6, 1), (7, 2), (7, 3), (5, 4)]
    blocks = [
        block(said(*(digest(n, step, slices=slices) for step, slices in labels), options=n)) for n in (1, 2)
    ]
    assert judge(blocks, NAMES).inspect == digest(1, 7, slices=2)


def test_only_the_group_rank_that_differs_is_inspected() -> None:
    one, other = said(digest(1)), said(digest(2))
    assert judge([block(one, one), block(one, other)], NAMES).group_rank == 1
    assert judge([block(one, one), block(other, other)], NAMES).group_rank is None


def test_a_slice_is_recorded_as_equal_once_if_two_groups_have_it_and_nothing_differs() -> None:
    one = said(digest(1))
    assert judge([block(one, one)] * 2, NAMES).equal == ((7, 3, 0, 1, 0),)
    assert judge([block(one), block()], NAMES).equal == ()
    assert judge([block(said(digest(1, slices=0)))] * 2, NAMES).equal == ()
    tolerated = judge([*(block(said(digest(1), options=n), warned=True) for n in (1, 2)), block()], NAMES)
    assert (tolerated.action, tolerated.equal) == (Action.GO_ON, ())


def test_a_part_counts_as_missing_only_with_another_layout_and_never_for_a_silent_rank() -> None:
    whole = parts(**{LAYOUT: 1, "x": 1})
    assert not judge(inspection(whole, parts(**{LAYOUT: 1}), pb.RankEvidence()), NAMES).differences
    finding = judge(inspection(whole, parts(**{LAYOUT: 2})), NAMES)
    assert finding.differences[1].values == ((0, "0000000000000001"), (1, "missing"))
    assert not judge(inspection(whole, pb.RankEvidence(names=[LAYOUT, "x"], parts=[1])), NAMES).differences
    assert "'lr': 1 at a, missing at b, and" in verdict_on(parts({"lr": "1"}), parts({"wd": "1"}))


def test_a_joiner_does_not_count_as_a_donor_for_condemned_groups() -> None:
    members = parts(x=2, y=1, z=1), parts(x=1, y=2, z=1), parts(x=1, y=1, z=2)
    assert judge(inspection(*members), NAMES).action is Action.END
    assert judge(inspection(*members, warns=True), NAMES).action is Action.WARN


def test_the_message_names_options_first_and_at_most_three_items() -> None:
    good = parts(a=1, b=1, c=1)
    assert "c in 'a', 'b', 'c' differs from the majority: fetching" in verdict_on(
        good, good, parts(a=2, b=2, c=2)
    )
    bad = parts({"o lr": "2"}, a=2, b=2, c=2)
    assert "c in 'o lr', 'a', 'b' and 1 others differs" in verdict_on(good, good, bad)
    assert "in the option 'o lr'" in verdict_on(good, bad)


def test_the_message_names_what_cannot_be_healed() -> None:
    members = parts(x=1, y=1), parts(x=1, y=2), parts(x=2, y=3)
    assert "replicas a and b and c differ at step 7 in 'y' and 1 others (" in verdict_on(*members)
    again = verdict_on(*members, healed=["c 0 x"])
    assert "in 'x' and 1 others (" in again and "flipped" not in again
    tie = verdict_on(*(parts(x=n) for n in (1, 1, 2, 2)))
    assert "in 'x' (group rank 0)" in tie and "flipped" in tie


def filled(
    watch: DivergenceMonitor, *evidence: pb.RankEvidence, inspects: bool = False, warns: bool = False
) -> pb.ControlBlock:
    watch.fill(
        own := block(), [pb.RankPosted(evidence=one, warns=warns) for one in evidence or [None]], inspects
    )
    return own


def test_a_block_has_the_evidence_of_all_ranks_or_of_none() -> None:
    silent = pb.RankEvidence()
    for one in (said(), said(digest(1), options=0), parts(x=1)):
        assert filled(DivergenceMonitor(), silent, one) == block(silent, one)
    DivergenceMonitor().fill(
        own := block(), [pb.RankPosted(digest_slices=3, warns=True), pb.RankPosted()], True
    )
    assert own == block(digest_slices=3, inspects=True)


def test_a_watch_reports_a_heal_in_one_fence_and_remembers_it_for_inspections() -> None:
    watch, members = DivergenceMonitor(), (parts(x=1), parts(x=2), parts(x=1))
    assert watch.fenced(3) == pb.PeerFenced(quorum_id=3)
    told = {
        "step": 7,
        "outcome": "heal",
        "condemned": ["b"],
        "items": ["x"],
        "equal_until": None,
        "slices": 0,
    }
    assert watch.examine(inspection(*members), NAMES, 7)[1] == [
        ("divergence", told | {"reason": verdict_on(*members)})
    ]
    assert watch.fenced(3) == pb.PeerFenced(quorum_id=3, condemned=["b"])
    watch.new_quorum()
    assert watch.fenced(4) == pb.PeerFenced(quorum_id=4)
    assert filled(watch, warns=True) == block(warns=True) and filled(watch, inspects=True).healed == ["b 0 x"]


def test_a_watch_remembers_that_it_has_warned() -> None:
    watch = DivergenceMonitor()
    for outcome in ("warn", "end"):
        assert not watch.ends
        _, events = watch.examine(inspection(parts(x=1), parts(x=2), warns=outcome == "warn"), NAMES, 7)
        assert events[0][1]["outcome"] == outcome
        assert filled(watch, warns=True).warned and not filled(watch).warned


def agree(watch: DivergenceMonitor, step: int, slices: int, empty: int = 0) -> list[dict[str, int]]:
    one = block(said(digest(1, step, step % slices, slices)))
    one.evidence[0].digests[0].filled -= empty
    return [fields for _, fields in watch.examine([one, one], NAMES, step)[1]]


def test_a_watch_reports_the_last_step_at_which_replicas_were_equal() -> None:
    def until(watch: DivergenceMonitor, option: str = "1") -> tuple[int | None, int]:
        watch.examine([block(said(digest(n, 8, slices=2))) for n in (1, 2)], NAMES, 8)
        ((_, told),) = watch.examine(inspection(parts(x=1), parts({"o lr": option}, x=2)), NAMES, 8)[1]
        return told["equal_until"], told["slices"]

    watch = DivergenceMonitor()
    assert until(watch, option="2") == (None, 2)
    for step in (4, 2, 5):
        agree(watch, step, 2)
    assert (until(watch), until(watch, option="2")) == ((4, 2), (7, 2))
    agree(watch, 6, 3)
    assert until(watch) == (None, 2), "the state is cut in another way now"


def test_a_cycle_completes_despite_a_late_digest_and_restarts_with_another_cut() -> None:
    watch = DivergenceMonitor()
    assert [step for step in range(1, 21) if agree(watch, step, 1)] == [10, 20]
    told = [one for step in (30, 31, 29, *range(32, 40)) for one in agree(watch, step, 10)]
    assert told == [{"step": 39, "commits": 11, "slices": 10}]
    steps = (40, 41, 39, *range(42, 49))
    assert [step for step in steps if agree(watch, step, 10, empty=1)] == [48]
    agree(watch, 50, 10)
    assert [step for step in range(51, 60) if agree(watch, step, 10, empty=1)] == [59]


def test_option_texts_are_exact_and_contain_no_addresses() -> None:
    assert option_text(0.1) == (0.1).hex() and shown(option_text(0.1)) == "0.1"
    assert option_text((0.9, 0.999)) == f"({(0.9).hex()}, {(0.999).hex()})"
    assert option_text(["a", "it's"]) == """('a', "it's")""" and option_text(["a", 1]) == "('a', 1)"
    assert option_text(True) != option_text(1) != option_text(1.0)
    assert option_text("1") != option_text(1) and option_text(None) == "None"
    assert option_text(object()) == "object" and "0x" not in option_text(lambda: 0)
    assert shown("no number") == "no number"
    assert (shown("10"), shown("0x1p99999")) == ("10", "0x1p99999")


def test_the_options_of_a_real_optimizer_are_collected() -> None:
    import torch

    weight = torch.nn.Parameter(torch.zeros(2))
    optimizer = torch.optim.AdamW([{"params": [weight], "lr": 0.1}])
    values = option_values([("o", optimizer)])
    assert values["o group 0 lr"] == (0.1).hex() and not any("params" in key for key in values)
    before = options_digest(values)
    for key, value in {"lr": 0.2, "weight_decay": 0.5, "amsgrad": True, "betas": (0.9, 0.9)}.items():
        old = optimizer.param_groups[0][key]
        optimizer.param_groups[0][key] = value
        assert options_digest(option_values([("o", optimizer)])) != before
        optimizer.param_groups[0][key] = old
    optimizer.param_groups[0]["lr"] = torch.tensor(0.1)
    assert option_values([("o", optimizer)])["o group 0 lr"] == "a tensor"


def test_a_difference_is_found_after_rounds_that_repeat_their_digests() -> None:
    same = block(said(digest(1)), said(digest(1)))
    for differing in (said(digest(2)), said(digest(1), options=2)):
        watch = DivergenceMonitor()
        for _ in range(3):
            assert watch.examine([same] * 3, NAMES, 7)[0].action is Action.GO_ON
        blocks = [same, same, block(said(digest(1)), differing)]
        for _ in range(2):
            assert watch.examine(blocks, NAMES, 7)[0].action is Action.INSPECT


def inspected(*values, moved=None, **fields):
    """Return the blocks of a round that inspects, in which each member has a value of the tensor "w"."""
    blocks = [block(parts(w=value), inspects=True, **fields) for value in values]
    for one, digest in zip(blocks, moved or (), strict=False):
        one.evidence[0].moved.latest = digest
    return blocks


def test_without_a_majority_the_longest_history_wins_and_a_relapse_ends_only_the_other() -> None:
    first = judge(inspected(1, 2), NAMES, [5, 0])
    assert (first.action, first.condemned) == (Action.HEAL, {0})
    assert "the groups that have run longest" in describe(first, NAMES, 7, None)
    again = judge(inspected(1, 2, healed=["a 0 w"]), NAMES, [5, 0])
    assert (again.action, again.condemned) == (Action.EXPEL, {0})
    assert judge(inspected(1, 2), NAMES, [5, 5]).action is Action.END
    assert judge(inspected(1, 2, 3), NAMES, [0, 0, 5]).action is Action.END
    assert judge(inspected(1, 2, warns=True), NAMES, [5, 0]).action is Action.WARN


def test_the_longest_history_outvotes_a_majority_only_in_tensors_that_change_outside_the_optimizer() -> None:
    assert judge(inspected(1, 2, 2), NAMES, [0, 5, 9]).condemned == {0}
    moved = judge(inspected(1, 2, 2, moved=[1, 2, 2]), NAMES, [0, 5, 9])
    assert (moved.action, moved.condemned) == (Action.EXPEL, {1, 2})
    assert judge(inspected(1, 1, moved=[1, 2]), NAMES, [0, 5]).action is Action.GO_ON


def test_moved_tensors_are_compared_where_the_groups_know_of_the_same() -> None:
    def action(**moved):
        other = pb.RankEvidence(moved={"latest": 1, "known_names": 1, "known": 1})
        own = pb.RankEvidence(moved={"latest": 1, "known_names": 1, "known": 1} | moved)
        return judge([block(other), block(own), block(pb.RankEvidence())], NAMES).action

    assert action() is action(known_names=2, known=2) is Action.GO_ON
    assert action(latest=2) is action(known=2) is Action.INSPECT
