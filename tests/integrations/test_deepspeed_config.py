"""Features of DeepSpeed that are not supported are refused by their keys."""

import re

import pytest
from deepspeed.runtime.zero.config import DeepSpeedZeroConfig

from torchft_plus import SettingsError
from torchft_plus.integrations.deepspeed_config import for_one_group

CONFIG = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": 2,
    "zero_optimization": {"stage": 2},
}


def zero(**keys):
    return {"zero_optimization": {"stage": 3} | keys}


def test_features_that_are_off_are_accepted_and_the_engine_derives_its_own_batch_size():
    off = zero(offload_param={"device": "none", "pin_memory": True}, zero_hpz_partition_size=1)
    off |= {"fp16": {"enabled": False, "hysteresis": 2}, "tensor_parallel": {"autotp_size": 1}}
    assert for_one_group(CONFIG | off | {"train_batch_size": 48}, ranks=6) == CONFIG | off


@pytest.mark.parametrize(
    ("key", "config"),
    [
        ("zero_optimization.offload_optimizer.device", zero(offload_optimizer={"device": "nvme"})),
        (
            "zero_optimization.offload_optimizer.ratio",
            zero(offload_optimizer={"device": "cpu", "ratio": 0.5}),
        ),
        ("zero_optimization.offload_param", zero(offload_param={"device": "nvme"})),
        ("zero_optimization.zero_hpz_partition_size", zero(zero_hpz_partition_size=8)),
        ("zero_optimization.contiguous_gradients", zero(contiguous_gradients=False)),
        ("fp16", {"fp16": {"enabled": True}}),
        ("tensor_parallel", {"tensor_parallel": {"autotp_size": 2}}),
        ("pipeline", {"pipeline": {"stages": 2}}),
        ("data_types", {"data_types": {"grad_accum_dtype": "fp32"}}),
        ("managed_gradient_accumulation", {"managed_gradient_accumulation": False}),
        ("train_batch_size is 16", {"train_batch_size": 16}),
    ],
)
def test_the_refusal_names_the_key(key, config):
    with pytest.raises(SettingsError, match=re.escape(f"DeepSpeed's {key}")):
        for_one_group(CONFIG | config, ranks=6)


@pytest.mark.parametrize("prefix", ["gather_16bit", "stage3_gather_16bit", "stage3_gather_fp16"])
def test_every_spelling_that_deepspeed_reads_is_accepted(prefix):
    config = zero(
        **{f"{prefix}_weights_on_model_save": True}, load_from_fp32_weights=True, max_live_parameters=9
    )
    assert DeepSpeedZeroConfig(**config["zero_optimization"]).gather_16bit_weights_on_model_save
    assert for_one_group(CONFIG | config, ranks=6) == CONFIG | config
