"""Follows values from the tensors that hold them into a loss, without changing any result.

A followed tensor has another class for a while, which passes its sources on to whatever is computed from it, and notes them
in the autograd graph. Other tensors are not affected. A Python number cannot be followed, so it is recognized by its value.
"""

# Autograd's nodes, the compiler's state and the switch for tensor subclasses have private names.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Any, ClassVar

import torch
from torch._dynamo.eval_frame import skip_code
from torch._dynamo.symbolic_convert import InstructionTranslator
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from torchft_plus.core.process.object_graph import autograd_inputs, walk
from torchft_plus.core.reduce.backward import untraced

_KEY = "torchft_plus sources"
_TO_NUMBERS = ("item", "tolist", "__int__", "__float__")
_READS_ONLY_FIRST = ("to", "type_as", "view_as", "expand_as", "reshape_as")
_MOST_NUMBERS = 64


class ValueFlow:
    """Knows from which named sources tensors were computed. One flow in a process is active at a time."""

    def __init__(self) -> None:
        self._sources: Any = WeakIdKeyDictionary()
        self._when_joined: Any = WeakIdKeyDictionary()
        self.numbers: list[tuple[float, int, set[str]]] = []
        """The Python numbers taken from followed tensors since ``resume``, with autograd's sequence number and sources."""
        self.compiled: set[str] = set()
        """The sources that may have entered code in which nothing can be followed."""

    def resume(self) -> None:
        """Follow the known tensors again."""
        _Followed.flow = self
        self.numbers = []
        _set_class(list(self._sources), _Followed)

    def pause(self) -> None:
        """Give all tensors their own class back."""
        _set_class(list(self._sources), torch.Tensor)

    def follow(self, tensor: torch.Tensor, sources: set[str]) -> None:
        """Note that ``tensor`` depends on ``sources``. A subclass is followed only through its autograd graph."""
        with torch._C.DisableTorchFunctionSubclass():
            node: Any = tensor.grad_fn
            is_trained = tensor.requires_grad and node is None
        if node is not None:
            node.metadata.setdefault(_KEY, set()).update(sources)
        if type(tensor) in (torch.Tensor, _Followed) and not is_trained:
            self._sources[tensor] = self.sources_of([tensor]) | sources
            _set_class([tensor], _Followed)

    def follow_into_lists(self, tensors: list[torch.Tensor], source: str) -> None:
        """Let a concatenation of just one of ``tensors`` depend on ``source``.

        To keep its gradient, a script puts its own tensor back into a gathered list. With one rank, nothing else is left.
        """
        for tensor in tensors:
            self._when_joined[tensor] = source
            self.follow(tensor, set())

    def sources_of(self, values: Iterable[object]) -> set[str]:
        """Return the sources of the followed tensors among ``values``."""
        tensors = (value for value in values if isinstance(value, torch.Tensor))
        return {source for tensor in tensors for source in self._sources.get(tensor, ())}

    def enters_compiled_code(self) -> None:
        """Note that some followed tensor is used in a graph that must not be broken."""
        self.compiled |= self.sources_of(list(self._sources))

    def computed(self, name: str, inputs: list[Any], result: object) -> None:
        """Pass the sources of ``inputs`` on to the result of torch's function ``name``."""
        if name.endswith("_like") or name.startswith("new_"):
            return
        sources = self.sources_of(inputs[:1] if name in _READS_ONLY_FIRST else inputs)
        if name in ("cat", "concat", "stack"):
            first, *others = (value for value in inputs if isinstance(value, torch.Tensor))
            if not others and first in self._when_joined:
                sources.add(self._when_joined[first])
        if not sources:
            return
        outputs = inputs[:1] if name == "__setitem__" else tree_leaves(result)
        if name in _TO_NUMBERS and len(outputs) <= _MOST_NUMBERS:
            numbers = [abs(number) for number in outputs]
            now = torch.autograd._get_sequence_nr()
            self.numbers += [(number, now, sources) for number in {*numbers, sum(numbers)}]
        for output in outputs:
            if isinstance(output, torch.Tensor):
                self.follow(output, sources)


class _Followed(torch.Tensor):
    flow: ClassVar[ValueFlow]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_dynamo_compiling() and _enters_full_graph():
            with torch._C.DisableTorchFunctionSubclass():
                return func(*args, **(kwargs or {}))
        return _call_and_follow(func, args, kwargs or {})


skip_code(_Followed.__torch_function__.__code__)  # It is traced only as a part of the script's functions.


@torch.compiler.assume_constant_result  # pyright: ignore[reportUnknownMemberType]
def _enters_full_graph() -> bool:
    """Runs while compiling. Following a value breaks the graph, which ``fullgraph=True`` makes an error."""
    is_full = InstructionTranslator.current_tx().one_graph
    if is_full:
        _Followed.flow.enters_compiled_code()
    return is_full


@untraced
def _call_and_follow(func: Any, args: Any, named: dict[str, Any]) -> Any:
    inputs = tree_leaves((args, named))
    followed = [value for value in inputs if type(value) is _Followed]
    if not followed:  # It is within a slice, or in a container of the script's.
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **named)
    name = getattr(func, "__name__", "")
    _set_class(followed, torch.Tensor)  # So the class reaches no copy, file or message.
    try:
        result = func(*args, **named)
    finally:
        if name != "backward":  # The flow has been paused there.
            _set_class(followed, _Followed)
    if name in _TO_NUMBERS or not _is_our_call():
        _Followed.flow.computed(name, inputs, result)
    return result


def _set_class(tensors: Iterable[Any], kind: type) -> None:
    for tensor in tensors:
        tensor.__class__ = kind


def _is_our_call() -> bool:
    """Our copies of a followed buffer never reach a loss, and must stay plain tensors."""
    frame = sys._getframe(2)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(("torch.", __name__)):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")).startswith("torchft_plus.")


def graph_of(losses: Iterable[object]) -> set[Any]:
    """Return the autograd nodes that a backward from ``losses`` reaches."""
    roots = [getattr(loss, "grad_fn", None) for loss in losses]
    return set(walk((node for node in roots if node is not None), autograd_inputs))


def sources_in(nodes: Iterable[Any]) -> set[str]:
    """Return the sources of the tensors from which ``nodes`` were computed."""
    return {source for node in nodes for source in node.metadata.get(_KEY, ())}


def divisors_in(nodes: Iterable[Any]) -> Iterator[tuple[float, int]]:
    """Yield the Python numbers by which ``nodes`` divide, also through a reciprocal, each with its sequence number.

    A whole factor is left out, because its reciprocal often equals a logged accuracy.
    """
    for node in nodes:
        if node.name() in ("DivBackward0", "MulBackward0") and (number := abs(constant_of(node) or 0)):
            if node.name() == "DivBackward0" and number != 1:
                yield number, node._sequence_nr()
            elif number % 1:
                yield 1 / number, node._sequence_nr()


def constant_of(node: Any) -> float | None:
    """Return the second operand of a multiplication or division, if it was a Python number."""
    # Unpacking a saved tensor would run the hooks of checkpointing or offloading.
    operand = node._raw_saved_other.data
    if not isinstance(operand, torch.Tensor) or operand.dim():
        return None
    narrow = torch.zeros((), dtype=torch.float16 if operand.is_floating_point() else torch.int8)
    keeps_narrow_type = torch.result_type(operand, narrow) == narrow.dtype != operand.dtype
    return operand.item() if keeps_narrow_type else None
