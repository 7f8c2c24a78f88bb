"""Runs few of a costly test's variants. The run's seed chooses which of the ``long`` ones.

With ``@pytest.mark.variants(ci=2, long=3)``, all but the first two variants are ``long``, and three of the ``long`` ones run.
Without ``ci`` the variants keep their own marks, and without ``long`` all run.

With ``@pytest.mark.covering(1)``, each value of each parameter occurs in some variant, and with ``covering(2)`` each pair of
values. The items of a tuple count as parameters.

The costliest ``long`` tests of the clusters take turns: one with ``@pytest.mark.turn(1)`` runs if the seed modulo 3 is 1.
Keep the turns about equally long, on SLURM and on Kubernetes.

``--all-variants`` leaves nothing out, and neither does naming the test.

``--one-variant-in=FOLDER`` keeps only the first selected variant of each test there. ``scripts/test`` passes it in the quick tier.
"""

import itertools
import os
import random
from collections import defaultdict

import pytest

from support.seeding import FIRST_SEED

_TURNS = 3


def cover(features):
    """Return few keys of the mapping ``features``, whose sets together hold all that any of its sets holds.

    Of equally useful keys, the first is chosen.
    """
    bits = {one: 1 << index for index, one in enumerate(set().union(*features.values()))}
    masks = {key: sum(map(bits.get, own)) for key, own in features.items()}
    missing = sum(bits.values())
    chosen = []
    while missing:
        gains = {key: (mask & missing).bit_count() for key, mask in masks.items()}
        chosen.append(max(gains, key=gains.get))
        missing &= ~masks[chosen[-1]]
    return chosen


def pytest_addoption(parser):
    parser.addoption("--all-variants", action="store_true", help="leave out no variant of a costly test")
    parser.addoption(
        "--one-variant-in",
        action="append",
        default=[],
        type=os.path.abspath,
        metavar="FOLDER",
        help="run only the first variant of each test in this folder",
    )


class OneVariant:
    def __init__(self, folders):
        self._folders = tuple(os.path.join(folder, "") for folder in folders)

    @pytest.hookimpl(wrapper=True)  # After -m and -k have removed variants.
    def pytest_collection_modifyitems(self, config, items):
        yield
        variants = [one for one in items if str(one.path).startswith(self._folders)]
        first = {(one.parent, one.originalname): one for one in reversed(variants)}
        dropped = set(variants).difference(first.values())
        config.hook.pytest_deselected(items=[one for one in items if one in dropped])
        items[:] = [one for one in items if one not in dropped]


def pytest_configure(config):
    for mark in ("covering(size)", "variants(ci, long)", "turn(number)"):
        config.addinivalue_line("markers", f"{mark}: see tests/support/covering.py")
    if folders := config.getoption("one_variant_in"):
        config.pluginmanager.register(OneVariant(folders))


def _combinations(item):
    [size] = item.get_closest_marker("covering").args
    values = [
        (name, index, repr(one))
        for name, value in item.callspec.params.items()
        for index, one in enumerate(value if isinstance(value, tuple) else [value])
    ]
    return set(itertools.combinations(values, min(size, len(values))))


def _is_long(item):
    return item.get_closest_marker("long") is not None


def _count(variants, tier):
    mark = variants[0].get_closest_marker("variants")
    return mark.kwargs.get(tier, len(variants)) if mark else len(variants)


def _superfluous(name, variants):
    optional = list(filter(_is_long, variants))
    random.Random(f"{FIRST_SEED} {name}").shuffle(optional)
    if not variants[0].get_closest_marker("covering"):
        return optional[_count(variants, "long") :]
    covered = set().union(*(_combinations(one) for one in variants if one not in optional))
    return set(optional).difference(cover({one: _combinations(one) - covered for one in optional}))


def _awaits_its_turn(item):
    turn = item.get_closest_marker("turn")
    return turn is not None and turn.args != (FIRST_SEED % _TURNS,)


@pytest.hookimpl(tryfirst=True)  # Before -m and -k remove variants.
def pytest_collection_modifyitems(config, items):
    tests = defaultdict(list)
    for item in items:
        if hasattr(item, "callspec") and any(map(item.get_closest_marker, ("covering", "variants"))):
            tests[item.nodeid.partition("[")[0]].append(item)
    dropped = set(filter(_awaits_its_turn, items))
    for name, variants in tests.items():
        for item in list(itertools.filterfalse(_is_long, variants))[_count(variants, "ci") :]:
            item.add_marker(pytest.mark.long)
        dropped.update(_superfluous(name, variants))
    if config.getoption("all_variants"):
        return
    named = {one.partition("::")[2].partition("[")[0] for one in config.args}
    dropped = {one for one in dropped if one.originalname not in named}
    config.hook.pytest_deselected(items=[one for one in items if one in dropped])
    items[:] = [one for one in items if one not in dropped]
