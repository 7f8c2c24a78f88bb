"""Finds code that needs its group to compute only its own batches, such as a ``training_step`` that clips the gradients.

The mode is fixed before the first step, and running that code earlier could change the script's state, so this reads its
bytecode. A finding only makes "wait" the default, which trains the same model as "constant". If the search misses code that
changes the gradients within a batch, or calls the Manager there, the step in which that code runs refuses it.
"""

from __future__ import annotations

import dis
import functools
from collections.abc import Container, Iterable, Iterator
from types import CodeType, FunctionType

from torchft_plus.core.process.code_origin import runs_the_loop, script_functions
from torchft_plus.core.process.object_graph import walk

_USE_GRADIENTS = {"grad", "clip_grad_norm_", "clip_grad_value_"}


def in_trainer(trainer: object) -> str:
    """Return a description of such code in a subclass of Hugging Face's Trainer, or an empty string."""
    if _USE_GRADIENTS & _names(trainer, ["training_step"], after=("training_step", "backward")):
        return "a training_step that uses the gradients"
    return _manager_call(_names(trainer, ["training_step", "compute_loss"]), "allreduce")


def in_lightning(module: object, callbacks: Iterable[object]) -> str:
    """Return a description of such code in a ``LightningModule`` or its callbacks, or an empty string."""
    if _USE_GRADIENTS & _names(module, ["backward"], after=("backward",)):
        return "a backward that uses the gradients"
    anywhere = {name for owner in (module, *callbacks) for name in _names_in_methods(owner)}
    in_batch = _names(module, ["training_step", "on_before_backward", "backward"])
    return _manager_call(anywhere, "set_weight") or _manager_call(in_batch, "allreduce")


def _names_in_methods(owner: object) -> set[str]:
    return _names(owner, {*dir(type(owner)), *getattr(owner, "__dict__", ())})


def _manager_call(names: set[str], method: str) -> str:
    is_called = method in names and any("manager" in name.lower() for name in names)
    return f"a call of manager.{method}()" if is_called else ""


def _names(owner: object, methods: Iterable[str], after: Container[str] = ()) -> set[str]:
    """Return the names in the script's own versions of ``methods``, and in its functions and methods that those name.

    If a method has one of the names ``after``, only the code from there on counts.
    """
    roots = [function for method in methods for function in _versions(owner, method)]

    @functools.cache
    def names_of(function: FunctionType) -> set[str]:
        names = list(_names_in(function.__code__))
        if function in roots:
            names = names[next((at for at, name in enumerate(names) if name in after), 0) :]
        return set(names)

    def called_by(function: FunctionType) -> Iterator[FunctionType]:
        for name in names_of(function):
            yield from _versions(owner, name)
            yield from script_functions(_variable(function, name), runs_the_loop)

    return {name for function in walk(roots, called_by) for name in names_of(function)}


def _names_in(code: CodeType) -> Iterator[str]:
    """Yield the attributes and outer variables that ``code`` names, in their order."""
    previous = ""
    for instruction in dis.get_instructions(code):
        value = instruction.argval
        if isinstance(value, CodeType):
            yield from _names_in(value)
        elif isinstance(value, str) and instruction.opcode in (*dis.hasname, *dis.hasfree):
            if (previous, value) not in (("autograd", "grad"), ("func", "grad")):
                yield value
            previous = value


def _versions(owner: object, method: str) -> list[FunctionType]:
    """Return the script's own versions of ``method``, including one on the instance, as in a ``LambdaCallback``."""
    scopes = (getattr(owner, "__dict__", {}), *map(vars, type(owner).__mro__))
    return [function for scope in scopes for function in script_functions(scope.get(method), runs_the_loop)]


def _variable(function: FunctionType, name: str) -> object:
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    try:
        return cells[name].cell_contents if name in cells else function.__globals__.get(name)
    except ValueError:  # The enclosing function has not assigned it yet.
        return None
