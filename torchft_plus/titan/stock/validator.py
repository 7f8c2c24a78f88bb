"""Runs torchtitan's own ``Validator.validate`` once for each part of a validation that this group computes."""

from __future__ import annotations

import importlib
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import islice
from typing import Any

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.metrics.combining import Part
from torchft_plus.titan.training.data import Batch, VirtualGroup
from torchft_plus.titan.training.port import Events, TrainerPort
from torchft_plus.titan.training.validation import Validations

_MODULE_UNTIL_0_3 = "torchtitan.components.validate"
_MODULES = (_MODULE_UNTIL_0_3, "torchtitan.components.validator")
_LOSS = "validation_metrics/loss"
_WHOLE_DATASET = -1
_END = object()


class _Proxy:
    """Behaves like ``target``, except for the given attributes."""

    _target: Any

    def __init__(self, target: Any, **attributes: Any) -> None:
        vars(self).update(attributes, _target=target)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._target, name, value)


class _BatchCounter(_Proxy):
    """A metrics processor that calls ``on_batch``. Validators have no hook, but count the tokens of each batch there."""

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name == "ntokens_since_last_log":
            self.on_batch()


class _PartLoader:
    """A dataloader that is built and read as a virtual rank, and that counts its valid tokens."""

    def __init__(
        self, build: Callable[..., Any], identity: AbstractContextManager[object], port: TrainerPort
    ) -> None:
        self._build = build
        self._identity = identity
        self._port = port
        self._loader: Any = None
        self.batches = 0
        self.tokens = 0
        """Those of the last pass."""
        self.passes = 0

    def build(self, **named: Any) -> _PartLoader:
        with self._identity:
            self._loader = self._build(**named)
        return self

    def __iter__(self) -> Iterator[Batch]:
        self.passes += 1
        self.batches = 0
        self.tokens = 0
        with self._identity:
            batches = iter(self._loader)
        while True:
            with self._identity:
                batch = next(batches, _END)
            if batch is _END:
                return
            self.batches += 1
            self.tokens += int(self._port.token_counts_of(batch)[0])
            yield batch

    def close(self) -> None:
        self._loader.close()


class DividedValidator:
    """Takes control of a trainer's validator.

    A subclass's ``validate`` runs once in each group. Only its calls of ``super().validate`` are divided.
    """

    def __init__(self, validator: Any, port: TrainerPort, events: Events, validations: Validations) -> None:
        self._validator = validator
        self._port = port
        self._events = events
        self._validations = validations
        self._stock_calls = 0
        self._logged = 0
        """The calls of ``log_validation`` in the running validation. The stock method makes one."""
        self._is_due: Callable[[int], bool] = validator.should_validate
        self._loaders: dict[VirtualGroup, _PartLoader] = {}
        """The loaders that torchtitan 0.2 reads on in its next validation."""

    def intercept(self) -> None:
        """Redirect the calls of the validator, whose class stays as it is for its other instances."""
        validator = self._validator
        kind: type = validator.__class__
        stock: Any = next(
            (one for one in kind.__mro__ if one.__module__ in _MODULES and one.__name__ == "Validator"), None
        )
        if stock is not None and self._can_build_loaders(is_subclass=kind is not stock):

            def validate(own: Any, model_parts: Any, step: int) -> None:
                self._divide(partial(stock.validate, own, model_parts, step), step)

            between = type(stock.__name__, (stock,), {"validate": validate})
            validator.__class__ = between if kind is stock else type(kind.__name__, (kind, between), {})
        if stock is not None:
            self._validations.check_resumed_step(self._is_due, _LOSS)
        validator.should_validate = lambda step: self._events.may_validate() and self._is_due(step)
        validator.validate = partial(self._validate, validator.validate)

    def _can_build_loaders(self, is_subclass: bool) -> bool:
        """Return whether a loader like the validator's can be built for another virtual group.

        In 0.2 the validator holds a finished loader, which a user may have replaced. Later ones hold its config.
        """
        if not self._is_0_2:
            return True
        if is_subclass:
            return False
        dataset = getattr(self._validator.validation_dataloader, "dataset", None)
        return getattr(dataset, "dataset_name", None) == self._validator.job_config.validation.dataset.lower()

    def _validate(self, validate: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
        self._stock_calls = self._logged = 0
        with self._events.validating(), ExitStack() as stack:
            if (processor := vars(self._validator).get("metrics_processor")) is not None:
                log = partial(self._log, processor)
                counter = _BatchCounter(processor, on_batch=self._validations.batch_read, log_validation=log)
                stack.enter_context(replaced(self._validator, metrics_processor=counter))
            result = validate(*arguments, **named)
        has_own_loss = self._logged > self._stock_calls
        if (has_own_loss or not self._stock_calls) and self._validations.is_divided:
            is_known = has_own_loss and self._splits_data()
            self._validations.report_own_validation(type(self._validator).__name__, is_known)
        return result

    def _splits_data(self) -> bool:
        """Return whether the validator reads only its ranks' part of its data. Otherwise one group may cover all of it."""
        validator = self._validator
        reads_everything = getattr(getattr(validator, "config", None), "steps", None) == _WHOLE_DATASET
        owners = (validator, getattr(validator, "validation_dataloader", None))
        return not reads_everything and any(hasattr(owner, "dp_rank") for owner in owners)

    def _log(self, processor: Any, /, *arguments: Any, **named: Any) -> None:
        self._logged += 1
        processor.log_validation(*arguments, **named)

    @property
    def _is_0_2(self) -> bool:
        return not hasattr(self._validator, "dl_config")

    def _divide(self, validate: Callable[[], None], step: int) -> None:
        self._stock_calls += 1
        validator = self._validator
        config = validator.job_config.validation if self._is_0_2 else validator.config
        # One group's pass covers the whole dataset too. The stock job refuses to split it, or may hang.
        if config.steps == _WHOLE_DATASET or not self._validations.is_divided:
            validate()
            return
        processor = validator.metrics_processor
        if hasattr(processor, "reset"):
            processor.reset()  # Once, so that the throughput covers all of this group's parts.
        metrics = self._validations.share(partial(self._compute, validate, step))
        loss = metrics.pop(_LOSS)
        processor.log_validation(loss=loss, step=step, **({"extra_metrics": metrics} if metrics else {}))

    def _compute(self, validate: Callable[[], None], step: int, virtual_group: VirtualGroup) -> Part:
        validator = self._validator
        metrics: dict[str, float] = {}

        def keep(loss: float, step: int, extra_metrics: dict[str, float] | None = None) -> None:
            metrics.update({_LOSS: float(loss), **(extra_metrics or {})})

        processor = _Proxy(validator.metrics_processor, log_validation=keep, reset=lambda: None)
        loader, attributes = self._data_of(virtual_group, step)
        modes = [(module, module.training) for part in self._port.model_parts for module in part.modules()]
        with replaced(validator, metrics_processor=processor, **attributes):
            try:
                validate()
            except (ValueError, ZeroDivisionError):
                # The stock method raises these if all labels are masked, but other parts may have some.
                if loader.tokens or not loader.batches:
                    raise
                for module, is_training in modes:
                    module.training = is_training
        return Part(loader.tokens, metrics)

    def _data_of(self, virtual_group: VirtualGroup, step: int) -> tuple[_PartLoader, dict[str, Any]]:
        """Return the loader of a virtual group, and the attributes with which the validator reads it."""
        validator = self._validator
        identity = self._validations.identity(virtual_group)
        own = validator.validation_dataloader if self._is_0_2 else validator
        rank, size = virtual_group.shift(own.dp_rank, own.dp_world_size)
        place = {"dp_rank": rank, "dp_world_size": size}
        if not self._is_0_2:
            loader = _PartLoader(validator.dl_config.build, identity, self._port)
            return loader, {**place, "dl_config": _Proxy(validator.dl_config, build=loader.build)}
        # The loader of 0.2 continues after the last validation, so it must read those that other groups have computed.
        earlier = sum(map(self._is_due, range(1, step)))
        loader = self._loaders.get(virtual_group)
        if loader is None or loader.passes > earlier:
            build = importlib.import_module(_MODULE_UNTIL_0_3).build_text_validation_dataloader
            loader = _PartLoader(build, identity, self._port)
            loader.build(
                **place, tokenizer=validator.tokenizer, job_config=validator.job_config, infinite=True
            )
            self._loaders[virtual_group] = loader
        while loader.passes < earlier:
            # The stock loop reads one more batch than it computes.
            deque(islice(loader, validator.job_config.validation.steps + 1), maxlen=0)
        return loader, {"validation_dataloader": loader}
