"""Finds every difference between two records. It does not judge them."""

import collections
import difflib
import itertools
from typing import Any, NamedTuple


class Difference(NamedTuple):
    rank: int
    process: str
    call: dict
    kind: str
    """Either "extra", "missing", "early", or the field of the call that differs."""
    stock: Any = None
    """The field's value in the stock job. For "early", the calls that came before this one there, and now follow it.
    For "missing", whether an equal call is left."""

    @property
    def name(self):
        return self.call["name"]

    @property
    def role(self):
        return self.name.partition(".")[0]

    def __str__(self):
        place = f"rank {self.rank} {self.process}, {self.call['identity']} {self.call['arguments']}"
        if self.kind == "early":
            return f"{place} before {', '.join(dict.fromkeys(one['name'] for one in self.stock))}"
        if self.kind == "generators":
            return (
                f"{place} {[name for name, one in self.stock.items() if one != self.call[self.kind][name]]}"
            )
        if self.kind in self.call:
            return f"{place} has {self.call[self.kind]}, stock {self.stock}"
        return place


def differences(stock, ours):
    return [
        Difference(*process, *found)
        for process in sorted({*stock, *ours})
        for found in _in_process(stock.get(process, []), ours.get(process, []))
    ]


def describe(found):
    """Return one line for each method and kind of difference, with its count and its first example."""
    alike = collections.defaultdict(list)
    for one in found:
        alike[one.kind, one.name].append(one)
    return "\n".join(
        f"{kind}: {name} x{len(some)}: {some[0]}" for (kind, name), some in sorted(alike.items())
    )


def _in_process(stock, ours):
    pairs = sorted(_pairs(stock, ours))
    for at in sorted(set(range(len(stock))) - {at for at, _ in pairs}):
        yield stock[at], "missing", _key(stock[at]) in map(_key, ours)
    for at in sorted(set(range(len(ours))) - {at for _, at in pairs}):
        yield ours[at], "extra"
    for done, (stock_at, our_at) in enumerate(pairs):
        for field, value in stock[stock_at].items():
            if ours[our_at][field] != value:
                yield ours[our_at], field, value
        if overtaken := [ours[at] for _, at in itertools.islice(pairs, done) if at > our_at]:
            yield ours[our_at], "early", overtaken


def _pairs(stock, ours):
    """Yield the positions in both lists of each call that both have. Each method is aligned separately."""
    for name in {call["name"] for call in stock}:
        stock_positions, stock_arguments = _calls_of(name, stock)
        our_positions, our_arguments = _calls_of(name, ours)
        matcher = difflib.SequenceMatcher(None, stock_arguments, our_arguments, autojunk=False)
        for in_stock, in_ours, size in matcher.get_matching_blocks():
            yield from zip(stock_positions[in_stock:][:size], our_positions[in_ours:][:size], strict=True)


def _calls_of(name, calls):
    positions = [at for at, call in enumerate(calls) if call["name"] == name]
    return positions, [_key(calls[at]) for at in positions]


def _key(call):
    """A call on a copy never passes for one on the script's own object."""
    return call["name"], call["identity"], repr(call["arguments"])
