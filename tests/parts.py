"""Adds ``--part=K/N`` to pytest, which runs one of N disjoint parts of the selected tests."""

import argparse
import re
import zlib

import pytest


def parse_part(text):
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is not K/N with 1 <= K <= N, such as 3/8")
    return int(match[1]), int(match[2])


def pytest_addoption(parser):
    parser.addoption("--part", type=parse_part, metavar="K/N", help="run the K-th of N parts of the tests")


def unit_of(item):
    """Name the tests that stay in one part: those that share a run of a module's parametrized fixture."""
    indices = item.callspec.indices if hasattr(item, "callspec") else {}
    fixtures = item._fixtureinfo.name2fixturedefs
    shared = [(name, index) for name, index in indices.items() if fixtures[name][-1].scope == "module"]
    return f"{item.path.name} {shared or item.name}"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    if part := config.getoption("part"):
        number, count = part
        chosen = {item for item in items if zlib.crc32(unit_of(item).encode()) % count == number - 1}
        config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
        items[:] = [item for item in items if item in chosen]
