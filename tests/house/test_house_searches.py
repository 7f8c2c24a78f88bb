"""The source has one definition of library code, and one walker of objects."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

import pytest
from product_syntax import ONE_WORKER, nodes_of

from torchft_plus.core.process.code_origin import INSTALL_FOLDERS, is_library

pytestmark = ONE_WORKER
PACKAGE = Path(__file__).resolve().parents[2] / "torchft_plus"


@pytest.fixture(scope="module")
def findings():
    """The files that list libraries, and those that have a search."""
    lists, searches = set(), set()
    for path in PACKAGE.rglob("*.py"):
        for node in nodes_of(path):
            if type(node) in (ast.Constant, ast.Tuple, ast.List, ast.Set) and _lists_libraries(node):
                lists.add(str(path.relative_to(PACKAGE)))
            elif type(node) in (ast.While, ast.For) and _is_search(node):
                searches.add(str(path.relative_to(PACKAGE)))
    return lists, searches


def _lists_libraries(node):
    """Return whether ``node`` lists three libraries or more, or names the folder of installed packages."""
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str) and node.value.strip("/") in INSTALL_FOLDERS
    if not isinstance(node, ast.Tuple | ast.List | ast.Set):
        return False
    packages = {str(item.value).partition(".")[0] for item in node.elts if isinstance(item, ast.Constant)}
    return sum(map(is_library, packages - sys.stdlib_module_names)) >= 3


def _is_search(loop):
    """Return whether ``loop`` refills the collection that it works through, or replaces it by the next level."""
    if not isinstance(loop, ast.While | ast.For):
        return False
    inside = [node for statement in loop.body for node in ast.walk(statement)]
    head = loop.test if isinstance(loop, ast.While) else loop.iter
    driving = {node.id for node in ast.walk(head) if isinstance(node, ast.Name)}
    if isinstance(loop, ast.While):
        driving &= _receivers(inside, "pop", "popleft")
    grown = _receivers(inside, "append", "extend")
    grown |= {ast.unparse(node.target) for node in inside if isinstance(node, ast.AugAssign)}
    return bool(driving & grown) or any(_descends(statement, loop, grown) for statement in loop.body)


def _receivers(nodes, *methods):
    return {
        ast.unparse(node.value) for node in nodes if isinstance(node, ast.Attribute) and node.attr in methods
    }


def _descends(statement, loop, grown):
    match statement:
        case ast.Assign([ast.Name(level)], ast.Name(below)) if below in grown:
            sources = [inner.iter for inner in loop.body if isinstance(inner, ast.For)]
        case ast.Assign([ast.Name(level)], ast.ListComp() | ast.SetComp() | ast.DictComp() as below):
            sources = [generator.iter for generator in below.generators[:-1]]
        case _:
            return False
    return any(ast.unparse(source).partition(".")[0] == level for source in sources)


@pytest.mark.parametrize(
    ("matches", "planted"),
    [
        (_lists_libraries, "known = ('torch.', 'accelerate', 'transformers')"),
        (_lists_libraries, "'/site-packages/' in file"),
        (_is_search, "while queue: queue += parts(queue.pop())"),
        (_is_search, "for node in nodes: nodes.extend(node.inputs)"),
        (_is_search, "for _ in range(3): level = [part for one in level for part in parts(one)]"),
    ],
)
def test_a_planted_copy_is_found(matches, planted):
    assert any(map(matches, ast.walk(ast.parse(planted))))


def test_only_code_origin_defines_library_code(findings):
    lists, _ = findings
    assert (
        lists
        <= {
            "core/process/code_origin.py",
            # These lists state other facts, which are false of some libraries.
            "core/process/own_stacks.py",  # Packages that often run from a checkout.
            "scripting/watch/loss_collectives.py",  # Modules that run a collective for their caller, or for themselves.
            "core/state/model/module_hooks.py",  # Their hooks add no state, unlike those of bitsandbytes.
            "titan/stock/weights.py",  # Their initialization of weights can be skipped.
        }
    )
    assert "core/process/code_origin.py" in lists


def test_only_one_module_walks_objects(findings):
    _, searches = findings
    assert searches <= {
        "core/process/object_graph.py",
        # These go through documents and folders.
        "core/process/documents.py",
        "core/launch/updates/project_files.py",
        # These go depth first, and that order decides what a name in stored state means.
        "core/state/model/classes.py",
        "core/state/model/sources.py",
    }
    assert "core/process/object_graph.py" in searches
