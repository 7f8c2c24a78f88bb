"""Finds time limits that are written as numbers, other than the constants with a docstring.

Run it as ``python tests/support/deadline_scan.py``.
"""

import ast
import itertools
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
SKIPPED = (
    "lighthouse/common/timeouts.py",
    "lighthouse/pb/",
    "torchft_plus/pb/",
    "torchft_plus/tools/goodput/",  # It runs in virtual time.
    "torchft_plus/gpu_check/",  # It is no part of a run.
)
_DURATION = re.compile(
    r"[A-Z_0-9]*(?<!_PER)(_S|_MS|_NS|SECONDS|MINUTES|HOURS)|(?!.*BYTES)[A-Z_0-9]*(TIMEOUT|DEADLINE)"
)
_INTERVAL = re.compile(r"(?<![A-Z])(POLL|EVERY|PAUSE|SLICE|LOOK|TICK|BACKOFF|NOISE)")
_LIMIT = re.compile(r"(\w*_)?(timeout|deadline|grace)(_s|_ms)?|(\w*_)?(wait|patience|limit|stall|within)_m?s")
_WAITS = {
    "wait",
    "wait_for",
    "join",
    "result",
    "settimeout",
    "select",
    "poll",
    "Timer",
    "timeout",
    "alarm",
    "call_later",
    "call_within",
    "stop",
}
_PLAIN = (ast.Name, ast.expr_context, ast.Attribute, ast.Constant)
_NOW = re.compile(r".*\b(monotonic|time|perf_counter|_?clock)\(\)|.*\b_?now(_m?s)?(\(\))?")


def _name(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def _is_number(node):
    """Return whether a number other than 0 in the source decides the expression's value."""
    match node:
        case ast.Constant(value):
            return type(value) in (int, float) and value != 0
        case ast.BinOp(left, _, right):
            return _is_number(left) and _is_number(right)
        case ast.IfExp(_, body, orelse):
            return _is_number(body) or _is_number(orelse)
        case ast.BoolOp(_, values) | ast.Tuple(values):
            return any(map(_is_number, values))
        case ast.Call(function, arguments, keywords) if _name(function) in ("timedelta", "min"):
            return any(map(_is_number, [*arguments, *(keyword.value for keyword in keywords)]))
    return False


def _bindings(node):
    """Yield each name to which ``node`` gives a value, with that value."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            yield from zip(map(_name, targets), values, strict=False)
        case ast.Assign([target, *_], value) | ast.AnnAssign(target, _, value):
            yield _name(target), value
        case ast.keyword(str(name), value):
            yield name, value
        case ast.arguments():
            for names, values in ((node.args, node.defaults), (node.kwonlyargs, node.kw_defaults)):
                yield from zip((one.arg for one in reversed(names)), reversed(values), strict=False)


def _explained_constants(module):
    """Yield the module's assignments that have a docstring."""
    for pair in itertools.pairwise(module.body):
        match pair:
            case ast.Assign() | ast.AnnAssign() as constant, ast.Expr(ast.Constant(str())):
                yield constant


def limits_in(source):
    """Yield the line and the name or text of each unexplained duration and literal timeout that is not an interval."""
    module = ast.parse(source)
    explained = set(_explained_constants(module))
    for node in ast.walk(module):
        if isinstance(node, _PLAIN) or node in explained:
            continue  # The plain ones are most nodes.
        for name, value in _bindings(node):
            is_timedelta = name.isupper() and isinstance(value, ast.Call) and _name(value.func) == "timedelta"
            is_duration = (is_timedelta or _DURATION.fullmatch(name)) and not _INTERVAL.search(name)
            if (is_duration or _LIMIT.fullmatch(name)) and _is_number(value):
                yield value.lineno, name
        match node:
            case ast.Call(function, arguments) if _name(function) in _WAITS and any(
                map(_is_number, arguments)
            ):
                yield node.lineno, ast.unparse(node)
            case ast.BinOp(left, ast.Add(), right) if _is_number(right) and _NOW.fullmatch(ast.unparse(left)):
                yield node.lineno, ast.unparse(node)


def scan():
    """Yield the file, the line and the name of each finding in the product."""
    for top in ("lighthouse", "torchft_plus"):
        for path in sorted((ROOT / top).rglob("*.py")):
            if not (file := path.relative_to(ROOT).as_posix()).startswith(SKIPPED):
                yield from ((file, line, name) for line, name in sorted(limits_in(path.read_text())))


if __name__ == "__main__":
    for file, line, name in scan():
        print(f"{file}:{line} {name}")
