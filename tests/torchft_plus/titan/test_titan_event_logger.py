"""The events for the console hold what torchtitan's own metrics processor logs."""

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from in_process import CONSTANT, DILOCO, ELASTIC, refuse

from torchft_plus.titan.stock import event_logger

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("mode", "faults"), [(ELASTIC, {2: refuse}), (CONSTANT, {}), (DILOCO, {})])
def test_each_logged_step_and_validation_is_an_event_without_tensorboard(job, mode, faults):
    from torchtitan.components.validator import Validator

    def with_validator(made):
        made.validator = Validator.Config(freq=1, steps=1, dataloader=made.dataloader)

    group = job.build(2, mode, change=with_validator)
    processor = group.trainer.metrics_processor
    processor.log_validation = logged = Mock(wraps=processor.log_validation)
    group.train(faults)
    assert [(one["step"], one["grad_norm"], one["peak_tokens_per_s"]) for one in group.events("metrics")] == [
        (step, norm, None) for step, norm in zip((1, 2), group.curve("norm"), strict=True)
    ]
    assert logged.called
    assert [(one["step"], one["loss"]) for one in group.events("validated")] == [
        (call.kwargs["step"], call.kwargs["loss"]) for call in logged.call_args_list
    ]


def test_one_rank_reports_the_peak_of_its_group_if_torchtitan_knows_the_device(job, monkeypatch):
    group = job.build(1)
    processor = group.trainer.metrics_processor

    def log_of(name, flops, device="cuda", rank=2):
        """Add the logger of a rank in two pipeline stages of two ranks."""
        events = Mock()
        processor.device_memory_monitor.device_name = name
        processor.gpu_peak_flops = flops
        layout = replace(group.trainer.ft_session.port.layout, pp=2, has_loss=rank >= 2)
        port = SimpleNamespace(layout=layout, device=torch.device(device))
        monkeypatch.setattr(event_logger, "dist", Mock(get_rank=lambda: rank, get_world_size=lambda: 4))
        event_logger.add_event_logger(processor, port, lambda: events)
        return events.emit

    silent = [log_of("AMD Instinct MI300X", 1300e12, rank=rank) for rank in (0, 1, 3)]
    unknown = [log_of("Radeon", 312e12), log_of("NVIDIA RTX A1000", 312e12), log_of("CPU", 989e12, "cpu")]
    known = [log_of("AMD Instinct MI300X", 1300e12), log_of("NVIDIA A100-SXM4-80GB", 312e12)]
    seen = []
    stock = event_logger._EventLogger.log
    monkeypatch.setattr(
        event_logger._EventLogger, "log", lambda *given: seen.append(given[1]) or stock(*given)
    )
    group.train()
    flops_per_token = 1e12 * seen[0]["tflops"] / seen[0]["throughput(tps)"]
    assert not any(emit.called for emit in silent)
    assert [emit.call_args.kwargs["peak_tokens_per_s"] for emit in unknown + known] == [
        *[None] * 3,
        *[pytest.approx(4 * processor.gpu_peak_flops / flops_per_token)] * 2,
    ]
