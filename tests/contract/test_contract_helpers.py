"""Every name that a test or its script takes from a helper module exists.

Only ``long`` tests run some of these scripts, so a name that a helper has lost would otherwise go unnoticed in CI.
"""

import ast
import functools
import symtable
from pathlib import Path

HERE = Path(__file__).parent


@functools.cache
def defined(file):
    table = symtable.symtable(file.read_text(), str(file), "exec")
    return {one.get_name() for one in table.get_symbols() if one.is_assigned() or one.is_imported()}


def missing(file):
    """Yield ``module.name`` for each name that ``file`` takes from a module beside it or in ``tests``, and that is not there."""
    nodes = list(ast.walk(ast.parse(file.read_text())))
    imports = (one for node in nodes if isinstance(node, ast.Import) for one in node.names)
    modules = {one.asname or one.name: one.name for one in imports}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module:
            module, names = node.module, [one.name for one in node.names]
        elif isinstance(node, ast.Attribute) and getattr(node.value, "id", None) in modules:
            module, names = modules[node.value.id], [node.attr] * isinstance(node.ctx, ast.Load)
        else:
            continue
        helper = next(filter(Path.exists, (one / f"{module}.py" for one in (file.parent, HERE.parent))), None)
        if helper:
            yield from (
                f"{module}.{name}" for name in names if name[:2] != "__" and name not in defined(helper)
            )


def test_no_test_uses_a_name_that_its_helper_has_lost():
    assert not {file.name: names for file in HERE.glob("*.py") if (names := list(missing(file)))}


def test_a_lost_name_is_found(tmp_path):
    (tmp_path / "helper.py").write_text("class Kept: ...")
    (user := tmp_path / "user.py").write_text(
        "import helper as data\nfrom helper import Kept, moved\ndef train(): data.Kept(data.Lost())"
    )
    assert list(missing(user)) == ["helper.moved", "helper.Lost"]
