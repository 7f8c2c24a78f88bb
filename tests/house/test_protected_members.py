"""A front end (titan/ or scripting/) uses core/ only through members without an underscore.

pyright allows a subclass the protected members of its base, and does not check integrations at all.
"""

import ast
import functools
import re
from pathlib import Path

import pytest
from product_syntax import ONE_WORKER, nodes_of

pytestmark = ONE_WORKER
PACKAGE = Path(__file__).resolve().parents[2] / "torchft_plus"


def _parsed(*folders):
    """Return the syntax tree of each module in ``folders``, by the module's name."""
    return {
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): nodes_of(path)[0]
        for folder in folders
        for path in (PACKAGE / folder).rglob("*.py")
    }


@pytest.fixture(scope="module")
def core():
    return _parsed("core")


@pytest.fixture(scope="module")
def front_ends():
    return _parsed("titan", "scripting")


@functools.cache
def _classes(tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def _is_protected(name):
    return bool(re.match("_[a-z]", name))


def _is_own(attribute):
    return ast.unparse(attribute.value) in ("self", "cls", "super()")


def _protected_members(kind):
    """Return the protected members that a class defines, overrides or uses on itself."""
    names = {node.attr for node in ast.walk(kind) if isinstance(node, ast.Attribute) and _is_own(node)}
    for node in kind.body:
        match node:
            case ast.FunctionDef(name=name) | ast.AnnAssign(ast.Name(name)) | ast.Assign([ast.Name(name)]):
                names.add(name)
    return set(filter(_is_protected, names))


def _bases_in_core(core, module, tree, kind):
    """Yield the classes of ``core`` from which ``kind`` inherits, directly or through another of them."""
    homes = {
        alias.asname or alias.name: (node.module, alias.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for base in kind.bases:
        written = ast.unparse(base).partition("[")[0]
        home, name = homes.get(written, (module, written))
        for parent in _classes(core[home]) if home in core else ():
            if parent.name == name:
                yield parent
                yield from _bases_in_core(core, home, core[home], parent)


def _inherited(core, front_ends):
    """Return the protected members that a front end's class shares with a base in core/."""
    return {
        f"{kind.name}.{name}"
        for module, tree in front_ends.items()
        for kind in _classes(tree)
        for base in _bases_in_core(core, module, tree, kind)
        for name in _protected_members(kind) & _protected_members(base)
    }


def _reached(core, front_ends):
    """Return where a front end reads a protected name of a class in ``core`` from another object."""
    protected = {
        name for tree in core.values() for kind in _classes(tree) for name in _protected_members(kind)
    }
    return {
        f"{module}: {ast.unparse(node)}"
        for module, tree in front_ends.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and node.attr in protected and not _is_own(node)
    }


def test_no_front_end_inherits_a_protected_member_from_core(core, front_ends):
    assert _inherited(core, front_ends) == set()


def test_no_front_end_reaches_into_a_step_or_a_constant_batch(core, front_ends):
    """Names are compared without their types, so this covers only classes whose names other packages do not use too."""
    modules = (
        "step",
        "constant_batch",
        "sources.batch_reader",
        "sources.background_opener",
        "sources.opening",
    )
    steps = {name: core[f"torchft_plus.core.data.{name}"] for name in modules}
    assert _reached(steps, front_ends) == set()


def test_planted_uses_are_found():
    core = {"core": ast.parse("class A:\n def _hook(self): self._state = 0\nclass B(A): ...")}
    planted = (
        "from core import B as Base\nclass C(Base[int]):\n def _hook(self, other): self._own = other._state"
    )
    front_ends = {"front": ast.parse(planted)}
    assert _inherited(core, front_ends) == {"C._hook"}
    assert _reached(core, front_ends) == {"front: other._state"}
