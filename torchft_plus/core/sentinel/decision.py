"""Decides from the control blocks whether replicas differ, and what to do about it. Pure.

All members have the same blocks, so they reach the same decision before they vote. If digests or options differ, the round
is repeated with one digest per part of the slice, and with the values of all options. The decision can thus name tensors
and options, and a digest of weights that a script was modifying blames no group.

The majority is right. Without one, the *seniors* are: the members that have missed the fewest steps. They also decide about
tensors that change outside the optimizer's step, where a restarted process is likely to lack some state (rule M30).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from torchft_plus.pb import peer_pb2 as pb

LAYOUT = "the layout of the state"
"""The name under which the layout's own digest is compared."""
_NAMED = 3
"""The most tensors or options to name in one message."""
ADVICE = (
    "the script updates it separately on each group: average its gradients (DistributedDataParallel, Optimizer), register "
    "any other state that its update depends on (a GradScaler, a counter: manager.state.register_values), or, if it "
    "is meant to differ, register it with local_buffers=[...] or shared=False"
)
WHOLE_STATE = pb.SliceDigest(slices=1)
"""Asks for the parts of the whole state. No digest has this label, because none is taken at step 0."""
Label = tuple[int, int, int, int, int]
"""Step and quorum of the head, slice, number of slices, layout."""


class Action(Enum):
    """The action that a round's blocks call for."""

    GO_ON = "go on"
    INSPECT = "inspect"  # repeat the round and post the parts
    HEAL = "heal"  # the diverged groups fetch the majority's state
    EXPEL = "expel"  # the diverged groups have a shorter history than the others, and end
    END = "end"
    WARN = "warn"  # continue although replicas differ


@dataclass(frozen=True, slots=True)
class Difference:
    """A part of the state, or an option, that is not the same on all members."""

    group_rank: int
    item: str
    """"model/0.weight" or "optimizer group 0 lr"."""
    is_option: bool
    values: tuple[tuple[int, str], ...]
    """(replica rank, value)."""
    condemned: tuple[int, ...]
    """Replica ranks of the members that are wrong; empty: that cannot be decided."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The decision of one round."""

    action: Action
    inspect: pb.SliceDigest | None = None
    condemned: frozenset[int] = frozenset()
    differences: tuple[Difference, ...] = ()
    equal: tuple[Label, ...] = ()
    """At least two members sent a digest for each of these labels, and those digests are equal."""
    relapsed: tuple[str, ...] = ()
    """Items that differ again on a replica on which they were healed."""
    group_rank: int | None = None
    """The only group rank to inspect, or None for all."""


def judge(
    blocks: Sequence[pb.ControlBlock], names: Sequence[str], missed_steps: Sequence[int] = ()
) -> Finding:
    """Return the decision of one round.

    Args:
        blocks: The blocks of all members, by replica rank. Those of joiners have no evidence.
        names: The members' replica ids.
        missed_steps: How many steps each has missed. Empty if all have the same history.
    """
    if any(block.inspects for block in blocks):
        return _judge_parts(blocks, names, _seniors(blocks, missed_steps))
    # The newest digest that differs. An empty one asks for the options alone.
    differing: pb.SliceDigest | None = None
    differing_ranks: set[int] = set()
    equal: list[Label] = []
    for group_rank in range(max(len(block.evidence) for block in blocks)):
        for label, digests in _labels(blocks, group_rank).items():
            if len({entry.digest for entry in digests}) > 1:
                differing_ranks.add(group_rank)
                if differing is None or differing.step < digests[0].step:
                    differing = digests[0]
            elif len(digests) > 1 and group_rank == 0:
                equal.append(label)
        if differing is None and len(_options(blocks, group_rank)) > 1:
            differing = pb.SliceDigest()
    tolerated = all(block.warned for block in blocks if block.evidence)
    if not tolerated:
        moved_rank = _rank_with_other_moves(blocks)
        if moved_rank is not None:
            return Finding(Action.INSPECT, inspect=WHOLE_STATE, group_rank=moved_rank)
    if differing is None:
        return Finding(Action.GO_ON, equal=tuple(equal))
    if tolerated:
        return Finding(Action.GO_ON)
    # A flipped bit concerns one rank. The parts of a large group's whole state might not fit into a frame.
    only_rank = differing_ranks.pop() if len(differing_ranks) == 1 else None
    return Finding(Action.INSPECT, inspect=differing, group_rank=only_rank)


def label_of(digest: pb.SliceDigest) -> Label:
    """Return a digest's label. Only digests with equal labels are compared."""
    return (digest.step, digest.quorum_id, digest.slice, digest.slices, digest.layout)


def _labels(blocks: Sequence[pb.ControlBlock], group_rank: int) -> dict[Label, list[pb.SliceDigest]]:
    """Return the digests of one group rank, by label."""
    found: dict[Label, list[pb.SliceDigest]] = {}
    for block in blocks:
        if group_rank < len(block.evidence):
            for digest in block.evidence[group_rank].digests:
                step, quorum_id, slice_, slices, layout = label_of(digest)
                # All groups recompute the layout at the start of a cycle, so a different layout there is a divergence.
                key = (step, quorum_id, slice_, slices, layout if slice_ else 0)
                found.setdefault(key, []).append(digest)
    # A slice that cannot exist is dropped here, once for each label, which is cheaper than validating each frame.
    return {label: digests for label, digests in found.items() if digests[0].slice < digests[0].slices}


def _options(blocks: Sequence[pb.ControlBlock], group_rank: int) -> set[int]:
    """Return the distinct digests of the optimizers' options in one group rank."""
    reported = [block.evidence[group_rank].options for block in blocks if group_rank < len(block.evidence)]
    return {options for options in reported if options}


def _rank_with_other_moves(blocks: Sequence[pb.ControlBlock]) -> int | None:
    """Return the first group rank in which the tensors that change outside the optimizer's step may differ."""
    for group_rank in range(max(len(block.evidence) for block in blocks)):
        reported = [block.evidence[group_rank] for block in blocks if group_rank < len(block.evidence)]
        moved = [evidence.moved for evidence in reported if evidence.HasField("moved")]
        # Groups may know of different tensors. The contents are comparable only where the names are equal.
        known = {(digest.known_names, digest.known) for digest in moved}
        known_differ = len(known) > len(dict(known))
        latest_differ = len({digest.latest for digest in moved}) > 1
        if latest_differ or known_differ:
            return group_rank
    return None


# --- the repeated round ---


def _judge_parts(
    blocks: Sequence[pb.ControlBlock], names: Sequence[str], seniors: Collection[int]
) -> Finding:
    """Return the decision of a round that was repeated with a digest for each part."""
    differences: list[Difference] = []
    for group_rank in range(max(len(block.evidence) for block in blocks)):
        differences += _differences_in_rank(blocks, group_rank)
    if not differences:
        return Finding(Action.GO_ON)
    has_other_moves = _rank_with_other_moves(blocks) is not None
    differences = [
        _by_history(difference, seniors) if has_other_moves or not difference.condemned else difference
        for difference in differences
    ]
    members = {rank for rank, block in enumerate(blocks) if block.evidence}
    condemned = frozenset(rank for difference in differences for rank in difference.condemned)
    relapsed = _relapsed(blocks, names, differences)
    undecided = any(not difference.condemned for difference in differences)
    would_differ_again = has_other_moves or bool(relapsed)
    action = Action.HEAL
    if would_differ_again and not undecided and condemned.isdisjoint(seniors):
        action = Action.EXPEL
    elif undecided or relapsed or condemned >= members:
        warns = all(block.warns for block in blocks if block.evidence)
        action = Action.WARN if warns else Action.END
    return Finding(action, condemned=condemned, differences=tuple(differences), relapsed=relapsed)


def _seniors(blocks: Sequence[pb.ControlBlock], missed_steps: Sequence[int]) -> Collection[int]:
    """Return the replica ranks with the longest history. A run that only warns treats all members alike."""
    members = [rank for rank, block in enumerate(blocks) if block.evidence]
    if not missed_steps or all(blocks[rank].warns for rank in members):
        return members
    fewest = min(missed_steps[rank] for rank in members)
    return [rank for rank in members if missed_steps[rank] == fewest]


def _differences_in_rank(blocks: Sequence[pb.ControlBlock], group_rank: int) -> list[Difference]:
    """Return the parts of the state and the options that differ in one group rank."""
    reported = {
        rank: block.evidence[group_rank]
        for rank, block in enumerate(blocks)
        if group_rank < len(block.evidence)
    }
    parts = {
        rank: {name: f"{part:016x}" for name, part in zip(report.names, report.parts, strict=False)}
        for rank, report in reported.items()
        if report.names
    }
    options = {rank: dict(report.option_values) for rank, report in reported.items() if report.option_values}
    # A member omits a part that a forward pass has changed if it kept no copy. That is a difference only if the layouts differ.
    alike = len({rank_parts.get(LAYOUT) for rank_parts in parts.values()}) <= 1
    differences = _differences(group_rank, parts, is_option=False, missing=None if alike else "missing")
    differences += _differences(group_rank, options, is_option=True, missing="missing")
    return differences


def _differences(
    group_rank: int, values: Mapping[int, Mapping[str, str]], *, is_option: bool, missing: str | None
) -> list[Difference]:
    """Return the items on which the members disagree, and condemn those who differ from a majority.

    Args:
        values: The value of each item, by replica rank.
        missing: The value of a member that lacks an item. With None, that member is not compared.
    """
    found: list[Difference] = []
    for item in sorted({item for rank_values in values.values() for item in rank_values}):
        asked = {rank: rank_values.get(item, missing) for rank, rank_values in values.items()}
        reported = {rank: value for rank, value in asked.items() if value is not None}
        counts = Counter(reported.values()).most_common()
        if len(counts) < 2:
            continue
        commonest, count = counts[0]
        minority: tuple[int, ...] = ()
        if 2 * count > len(reported):
            minority = tuple(rank for rank in sorted(reported) if reported[rank] != commonest)
        found.append(Difference(group_rank, item, is_option, tuple(sorted(reported.items())), minority))
    return found


def _relapsed(
    blocks: Sequence[pb.ControlBlock], names: Sequence[str], differences: Sequence[Difference]
) -> tuple[str, ...]:
    """Return the items that are wrong again on a replica on which they were healed."""
    healed = {entry for block in blocks for entry in block.healed}
    items = {
        difference.item
        for difference in differences
        for rank in difference.condemned
        if healed_entry(names[rank], difference.group_rank, difference.item) in healed
    }
    return tuple(sorted(items))


def _by_history(difference: Difference, seniors: Collection[int]) -> Difference:
    """Condemn the members that differ from the seniors, if those agree."""
    right = {value for rank, value in difference.values if rank in seniors}
    if len(right) != 1:
        return difference
    return replace(
        difference, condemned=tuple(rank for rank, value in difference.values if value not in right)
    )


def healed_entry(replica_id: str, group_rank: int, item: str) -> str:
    """Return the entry by which a block records that ``item`` was healed."""
    return f"{replica_id} {group_rank} {item}"


# --- messages ---


def items_of(finding: Finding, rank: int | None = None) -> list[str]:
    """Return the items that differ, options first. With ``rank``, only those in which that replica was outvoted."""
    chosen = [
        difference for difference in finding.differences if rank is None or rank in difference.condemned
    ]
    chosen.sort(key=lambda difference: (not difference.is_option, difference.item))
    return list(dict.fromkeys(difference.item for difference in chosen))


def describe(finding: Finding, names: Sequence[str], step: int, equal_step: int | None) -> str:
    """Return the decision as a message for the user.

    Args:
        finding: A finding with differences.
        names: Replica ids by replica rank.
        step: The step at which the members differ.
        equal_step: The last step at which this part was found equal, or None if unknown.
    """
    since = "" if equal_step is None else f"; they were equal until step {equal_step}"
    if finding.action is Action.HEAL:
        parts = [f"{names[rank]} in {_list(items_of(finding, rank))}" for rank in sorted(finding.condemned)]
        has_majority = all(2 * len(one.condemned) < len(one.values) for one in finding.differences)
        right = "the majority" if has_majority else "the groups that have run longest"
        whose = "the majority's" if has_majority else "their"
        return f"at step {step} {' and '.join(parts)} differs from {right}{since}: fetching {whose} state"
    # Name one difference. Unless something has relapsed, prefer one that could not be decided. Then prefer an option.
    difference = min(
        finding.differences, key=lambda d: (bool(d.condemned) and not finding.relapsed, not d.is_option)
    )
    if difference.is_option:
        reported = ", ".join(f"{shown(value)} at {names[rank]}" for rank, value in difference.values)
        what = f"in the option {difference.item!r}: {reported}"
        advice = "use the same optimizer options on all groups"
    else:
        others = len(items_of(finding)) - 1
        more = f" and {others} others" if others else ""
        what = f"in {difference.item!r}{more} (group rank {difference.group_rank})"
        distinct = {value for _, value in difference.values}
        all_differ = len(distinct) > 2 and len(distinct) == len(difference.values)
        advice = ADVICE if all_differ or finding.relapsed else f"a bit has flipped in memory, or {ADVICE}"
    members = " and ".join(names[rank] for rank, _ in difference.values)
    if finding.relapsed:
        return f"replicas differ at step {step} {what}, again after it was healed{since}: {advice}"
    return f"replicas {members} differ at step {step} {what}, and there is no majority to decide which is correct{since}: {advice}"


def explain_expulsion(finding: Finding, rank: int, step: int) -> str:
    """Return the error message for the member ``rank``, which ``finding`` expels."""
    again = ", again after it was healed" if finding.relapsed else ""
    return (
        f"after step {step}, this group differs in {_list(items_of(finding, rank))} from the groups that have run longer{again}."
        " It stays out, and those continue. The script changes the model by something that a restarted process does not"
        ' have, such as a counter or running scores: add manager.state.register_values("name", get_values, set_values)'
    )


def _list(items: Sequence[str]) -> str:
    """Name the first few ``items``, and count the others."""
    more = len(items) - _NAMED
    return ", ".join(map(repr, items[:_NAMED])) + (f" and {more} others" if more > 0 else "")


def shown(text: str) -> str:
    """Format an option for display, with floats in decimal."""
    try:
        return repr(float.fromhex(text)) if "0x" in text else text
    except (ValueError, OverflowError):
        return text
