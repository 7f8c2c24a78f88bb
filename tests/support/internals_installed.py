"""Compares every entry of the table with the installed packages: ``python tests/support/internals_installed.py [PACKAGE...]``.

It also renames each name in turn, as a later release might, and reports those that the check would miss.
"""

import contextlib
import importlib
import importlib.util
import re
import sys
from types import CodeType
from unittest import mock

import torch

from torchft_plus.core.internals import check, lookup, versions
from torchft_plus.core.internals.table import TABLE


def installed_names(packages=()):
    """Return the ``Names`` that apply to the installed versions of ``packages``, or of all."""
    return [
        one
        for one in dict.fromkeys(one for entry in TABLE for one in entry.names)
        if not packages or versions.package_of(one.owner) in packages
        if importlib.util.find_spec(re.split("[.:]", one.owner)[0]) and check.is_needed(one)
        if torch.backends.cuda.is_built() or not one.has.startswith("_cuda_")
    ]


def _with_other_name(code, name):
    return code.replace(
        co_names=tuple(f"{one}_2" if one == name else one for one in code.co_names),
        co_consts=tuple(
            _with_other_name(one, name) if type(one) is CodeType else one for one in code.co_consts
        ),
    )


@contextlib.contextmanager
def renamed(owner, name):
    """Rename an attribute in a module, or in a class and its bases: its definition, its annotation and its uses."""
    module, _, path = owner.partition(":")
    found = sys.modules[module]
    for part in filter(None, path.split(".")):
        found = getattr(found, part)
    read = lookup._compiled
    with contextlib.ExitStack() as undo:
        in_files = lambda module: [_with_other_name(code, name) for code in read(module) if code]  # noqa: E731
        undo.enter_context(mock.patch.object(lookup, "_compiled", in_files))
        for base in (*found.__mro__, type(found)) if path else [found]:
            if name in vars(base):
                value = vars(base)[name]
                delattr(base, name)
                undo.callback(setattr, base, name, value)
            elif name in vars(base).get("_config", ()):  # torch's config modules keep their settings there.
                undo.enter_context(mock.patch.dict(base._config))
                del base._config[name]
            if isinstance(fields := getattr(base, "__annotations__", None), dict) and name in fields:
                undo.enter_context(mock.patch.dict(fields))
                del fields[name]
            for function in lookup._methods(base) if path else ():
                undo.callback(setattr, function, "__code__", function.__code__)
                function.__code__ = _with_other_name(function.__code__, name)
        yield


def _missed(names):
    for name in re.sub(r"\(.*?\)", "", f"{names.has} {names.uses} {names.calls}").split():
        # A native class cannot be changed.
        with contextlib.suppress(TypeError), renamed(names.owner, name):
            if not any(f".{name} " in text for text in lookup.mismatches(names)):
                yield f"a renamed {names.owner} {name} is not noticed"


def problems(packages=()):
    """Yield each name that is missing, before or after the import of its module, and each rename that goes unnoticed."""
    names = installed_names(packages)
    # Before other packages import more of torch than a plain job does.
    yield from (text for one in names for text in lookup.mismatches(one))
    if any(one.owner.startswith("torchtitan") for one in names):
        from torchft_plus.titan import cpu
        from torchft_plus.titan.versions import check_installed

        cpu.prepare(check_installed())
    for one in names:
        importlib.import_module(re.split("[.:]", one.owner)[0])
        yield from lookup.mismatches(one)
    for one in names:
        try:
            importlib.import_module(one.owner.partition(":")[0])
        except ImportError:  # One of its own dependencies is not installed. Its text has been searched.
            continue
        if missing := list(lookup.mismatches(one)):
            yield from missing
        elif versions.package_of(one.owner) != "Python":  # The test itself needs those.
            yield from list(_missed(one))


if __name__ == "__main__":
    found = list(dict.fromkeys(problems(sys.argv[1:])))
    print(
        *found, f"{len(installed_names(sys.argv[1:]))} modules and classes, {len(found)} problems", sep="\n"
    )
    sys.exit(bool(found))
