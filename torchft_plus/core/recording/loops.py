"""Watches what all training loops have in common: torch's loaders, modules, backward and optimizers, and our Manager."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from torchft_plus.core.process import gloo_workers
from torchft_plus.core.process.recorder_notes import first_seed
from torchft_plus.core.process.verify_orders import stock_group_size
from torchft_plus.core.recording import channel, generators, measures
from torchft_plus.core.recording.recorder import RECORDER, Recorder

if TYPE_CHECKING:
    from torchft_plus.core.manager.manager import Manager

_torch: Any = torch


def patch(module: Any) -> None:
    """Patch torch or a module of the core, which has just been imported."""
    if module.__name__ == "torch":
        _watch_torch(RECORDER)
        gloo_workers.await_idle_at_exit()  # An abort would count as a failure of the stock job.
    elif module.__name__ == "torchft_plus.core.manager.manager":
        _watch_manager(RECORDER, module.Manager)
    else:
        _watch_accumulations(RECORDER, module.AccumulationSums)


def around(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Return a decorator that replaces ``owner.name`` by a function whose first argument is the original."""
    stock = getattr(owner, name)

    def replace(wrapper: Callable[..., Any]) -> None:
        @functools.wraps(stock)
        def call(*args: Any, **kwargs: Any) -> Any:
            return wrapper(stock, *args, **kwargs)

        setattr(owner, name, call)

    return replace


def _watch_torch(recorder: Recorder) -> None:
    """Call as soon as torch is imported, before the script can seed it."""
    if (seed := first_seed()) is not None:
        torch.default_generator.manual_seed(seed)
    _watch_loaders(recorder)
    _Passes(recorder).install()
    _watch_updates(recorder)


def _watch_manager(recorder: Recorder, owner: Any) -> None:
    """Tell ``recorder`` of each Manager."""

    @around(owner, "__init__")
    def _(stock: Any, manager: Manager, /, *args: Any, **kwargs: Any) -> None:
        if stock_group_size():
            recorder.give_up("it creates a Manager, so it is not the original script")
            raise SystemExit(
                "torchft-plus: the stock job creates a Manager: give --stock the original command"
            )
        stock(manager, *args, **kwargs)
        recorder.manager = manager


def _watch_accumulations(recorder: Recorder, owner: Any) -> None:
    """Tell ``recorder`` of each accumulation."""

    @around(owner, "accumulation_begins")
    def _(stock: Any, sums: Any, counts: bool, *args: Any, **kwargs: Any) -> None:
        recorder.accumulation_sums = sums
        recorder.accumulation_counts = counts
        stock(sums, counts, *args, **kwargs)


def _uncompiled(method: Callable[..., Any]) -> Callable[..., Any]:
    """Like ``torch.compiler.disable``, which would import the compiler before the script has configured it."""

    def call(*args: Any, **kwargs: Any) -> Any:
        return method(*args, **kwargs)

    return _torch._disable_dynamo(call)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _watch_loaders(recorder: Recorder) -> None:
    fetchers: Any = sys.modules["torch.utils.data._utils.fetch"]
    report_draws = functools.cache(lambda: channel.send(recorder.recorder_settings, data_draws=True))

    def unseeded(stock: Any, fetcher: Any, indices: Any) -> Any:
        if not stock_group_size():
            return stock(fetcher, indices)
        before = generators.states()
        batch = stock(fetcher, indices)
        if generators.states() != before:
            report_draws()
        return batch

    around(fetchers._IterableDatasetFetcher, "fetch")(unseeded)

    @around(fetchers._MapDatasetFetcher, "fetch")
    def _(stock: Any, fetcher: Any, indices: Any) -> Any:
        if not _is_main_thread():  # The generators belong to that thread.
            return unseeded(stock, fetcher, indices)
        plain = [one.tolist() if hasattr(one, "tolist") else one for one in measures.leaves(indices)]
        with generators.seeded(recorder.recorder_settings.seed, *measures.leaves(plain)):
            return stock(fetcher, indices)


class _Passes:
    """Watches each outermost backward. Without a framework's trainer, a batch is what a model is called with."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._in_forward = False
        self._in_backward = False

    def install(self) -> None:
        """Patch torch."""
        around(torch.autograd, "backward")(_uncompiled(self._backward))
        stock = torch.nn.Module.__call__

        @functools.wraps(stock)
        def call(module: Any, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or not self._is_model(module):
                return stock(module, *args, **kwargs)
            return self._forward(functools.partial(stock, module, *args, **kwargs), (args, kwargs))

        _torch.nn.Module.__call__ = call

    def _is_model(self, module: torch.nn.Module) -> bool:
        if self._in_forward or self._in_backward or self._recorder.framework is not None:
            return False
        if not (torch.is_grad_enabled() and _is_main_thread()) or torch.utils.data.get_worker_info():
            return False
        return any(parameter.requires_grad for parameter in module.parameters())

    def _forward(self, run: Callable[[], Any], inputs: object) -> Any:
        recorder = self._recorder
        recorder.follow_loop()
        # What another trained module has computed is no data.
        data = [leaf for leaf in measures.leaves(inputs) if getattr(leaf, "grad_fn", None) is None]
        is_computed = bool(measures.tensors(inputs)) and not measures.tensors(data)
        self._in_forward = True
        try:
            with recorder.forward(data, continues=is_computed) as prints:
                result = run()
        finally:
            self._in_forward = False

        def reached(_: object = None) -> None:
            recorder.unseen += prints
            prints.clear()

        if prints and not is_computed:
            # A forward without a backward, as in an evaluation that lacks no_grad, is not part of the step.
            outputs = measures.tensors(result)
            for output in outputs:
                if output.grad_fn is not None:
                    output.register_hook(reached)
            if not outputs:
                reached()
        return result

    def _backward(
        self, stock: Any, tensors: Any, grad_tensors: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        recorder = self._recorder
        is_nested = self._in_backward
        is_noted = recorder.is_noting and not is_nested
        roots = measures.tensors(tensors)
        if is_noted:
            recorder.backward_begins(roots)
        self._in_backward = True
        try:
            stock(tensors, grad_tensors, *args, **kwargs)
        finally:
            self._in_backward = is_nested
        if is_noted and not (recorder.framework and recorder.framework.sums_losses):
            recorder.backward_ended(roots if grad_tensors is None else [])


def _watch_updates(recorder: Recorder) -> None:
    update_begins = _uncompiled(recorder.update_begins)
    clipped = _uncompiled(recorder.clipped)

    def before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if isinstance(closure, torch.nn.Module) or not callable(closure):
            update_begins(optimizer)
            return None

        def run_closure(*given: Any, **named: Any) -> object:
            """Lightning computes a step's last batch here."""
            loss = closure(*given, **named)
            update_begins(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], run_closure, *args[2:]), kwargs
        return args, kwargs | {"closure": run_closure}

    def clip(stock: Any, parameters: Any, max_norm: Any, total_norm: Any, *args: Any, **kwargs: Any) -> Any:
        clipped(total_norm)
        return stock(parameters, max_norm, total_norm, *args, **kwargs)

    register_optimizer_step_pre_hook(before_step)
    around(torch.nn.utils, "clip_grads_with_norm_")(clip)
    around(_torch.nn.utils.clip_grad, "_clip_grads_with_norm_")(clip)

    @around(_torch.amp.GradScaler, "update")
    def _(stock: Any, *args: Any, **kwargs: Any) -> None:
        stock(*args, **kwargs)
        recorder.update_ended()
