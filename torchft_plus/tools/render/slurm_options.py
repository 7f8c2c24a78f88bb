"""Reads and quotes the options that a user passes to SLURM. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import cast

_LONG_NAMES = {
    "-A": "--account",
    "-C": "--constraint",
    "-G": "--gpus",
    "-N": "--nodes",
    "-p": "--partition",
    "-q": "--qos",
}


def directive(option: str) -> str:
    """Quote an option's value for an ``#SBATCH`` line, which sbatch splits at spaces and ends at a ``#``."""
    flag, value = cast(re.Match[str], re.match(r"(--[\w-]*(?:=| *)|-\w? *)(.*)", option)).groups()
    plain = r"""[^\s"'\\#]"""
    is_quoted = re.fullmatch(r""""[^"\\]*"|'[^'\\]*'""", value)
    # Several options in one, as in "--partition=gpu --qos high", stay several.
    if is_quoted or re.fullmatch(rf"{plain}*( +-{plain}+( +(?!-){plain}+)?)*", value):
        return option
    return flag + '"' + re.sub(r'["\\]', r"\\\g<0>", value) + '"'


def values(options: Sequence[str]) -> dict[str, str]:
    """Return the last value of each flag, under the flag's long name if this module knows that."""
    found: dict[str, str] = {}
    flag = ""
    for word in (word for option in options for word in shlex.split(directive(option))):
        if word.startswith("--"):
            flag, _, value = word.partition("=")
        elif word.startswith("-"):
            flag = _LONG_NAMES.get(word[:2], word[:2])
            value = word[2:]
        else:
            value = word
        found[flag] = value
    return found


def asks_for_memory(options: Sequence[str]) -> bool:
    """Return whether one of the options is a request for memory."""
    return not values(options).keys().isdisjoint(("--mem", "--mem-per-cpu", "--mem-per-gpu"))


def asks_for_gpus(options: Sequence[str]) -> bool:
    """Return whether one of the options is a request for GPUs. ``--gres`` may also name other resources."""
    for flag, value in values(options).items():
        lists_resources = flag in ("--gres", "--tres-per-task")
        if flag.startswith("--gpus") or (
            lists_resources and re.search(r"(^|,)(gres[/:])?gpu([:=,]|$)", value)
        ):
            return True
    return False
