"""The cases that the suite plays, by name. ``scripts/differential`` takes the same words.

To keep a regression, add its trait to a case that can carry it. CI plays all of ``IN_CI``, and has Trainer in
``test_variants.py`` and Accelerate in ``test_accelerate_guide.py``. Each ``--long`` run plays a part of ``IN_LONG``.
"""

from differential import seeds
from differential.traits import parse

_TITAN_IN_CI = {
    "titan-fsdp2-rccl-kill": "ranks=2 parallel=fsdp2 precision=bf16 accumulate=2 device=cuda rocm=True fault=kill",
    "titan-fsdp2-rccl-dead-link": "groups=3 ranks=2 parallel=fsdp2 device=cuda rocm=True masked=True nan=True fault=dead_link",
    "titan-tensor-rccl-kill": "ranks=2 parallel=tensor device=cuda rocm=True validates=True fault=kill",
    "titan-pipeline-kill": "ranks=2 parallel=pipeline masked=True hook=attribute validates=True idle_parameters=True fault=kill",
    "titan-context-kill": "ranks=2 parallel=context validates=True carries_state=True fault=kill",
    "titan-diloco-stops-and-total-loss": "ranks=2 parallel=fsdp2 windows=diloco",
    "titan-elastic-kill": "batch=elastic masked=True fault=kill",
}
_OTHERS_IN_CI = {
    "plain-two-survivors": (
        "groups=3 accumulate=2 reader=one_buffer sets_epoch=True holds_scheduler=True spelling=helper"
        " hook=unfreeze masked=True nan=True fault=dead_link"
    ),
    "patched-lightning-kills": (
        "front_end=patched_lightning accumulate=2 workers=1 data=stream reader=litdata best_model=True"
        " buffers=True hook=unfreeze penalty=True spelling=property other_files=True asks_to_resume=False"
        " fault=kills"
    ),
}
_TITAN_IN_LONG = {
    "titan-pause-of-150-s": "ranks=2 condition=sigstop paused=one_rank pause_s=150",
    "titan-fsdp2-rccl-donor-kill": "groups=3 ranks=2 parallel=fsdp2 device=cuda rocm=True carries_state=True fault=kill",
    "titan-two-survivors": "groups=3 accumulate=2 masked=True nan=True validates=True fault=kill",
    "titan-hang": "hook=attribute fault=hang",
    "titan-return-after-the-last-step": "ranks=2 parallel=fsdp2 near_the_end=True fault=kill",
    "titan-own-attention-nccl-kill": (
        "ranks=2 parallel=fsdp2 device=cuda batch=wait masked=True rounds_attention=True clears_output=True fault=kill"
    ),
    "titan-interleaved-sigterm": "ranks=2 parallel=interleaved fault=sigterm",
    "titan-expert-kill": "ranks=2 parallel=expert validates=True fault=kill",
    "titan-streaming-diloco": "windows=streaming",
    "titan-kill-in-the-last-validation": "validates=True near_the_end=True fault=kill",
    "titan-stock-checkpoint-kill": "accumulate=2 audits=True from_stock_checkpoint=True fault=kill",
    "titan-stop-in-hang": "accumulate=2 audits=True idle_parameters=True fault=stop_in_hang",
    "titan-elastic-total-loss": "data=stream lora=True batch=elastic masked=True other_files=True fault=total_loss",
}
_OTHERS_IN_LONG = {
    "plain-local-sgd": "groups=3 windows=local_sgd",
    "plain-hidden-state": "lora=True workers=1 data=stream spelling=main other_files=True hidden_state=True fault=kill",
    "plain-pause-in-recovery": "groups=3 condition=gil_pause paused=one_rank moment=recovery",
    "plain-torchdata-nccl-kill": (
        "workers=1 buffers=True reader=torchdata sets_epoch=True holds_scheduler=True spelling=property"
        " device=cuda other_files=True fault=kill"
    ),
    "trainer-two-survivors-nccl": (
        "front_end=trainer groups=3 accumulate=2 lora=True workers=1 data=stream shuffle_buffer=True"
        " hook=attribute penalty=True spelling=helper device=cuda condition=gil_pause paused=each_group"
        " moment=start fault=kill"
    ),
    # The paused group's kernel reads buffers that its peer frees.
    "trainer-nccl-pause-in-save": (
        "front_end=trainer ranks=2 device=cuda condition=gil_pause paused=each_group moment=save"
    ),
    "patched-trainer-zero3-kill": (
        "front_end=patched_trainer ranks=2 parallel=zero3 accumulate=2 lora=True best_model=True buffers=True"
        " hook=attribute penalty=True spelling=helper asks_to_resume=False condition=storage_pause"
        " fault=kill"
    ),
    "trainer-curriculum-kill": (
        "front_end=trainer ranks=2 parallel=zero1 precision=bf16 data=stream sets_epoch=True curriculum=True"
        " spelling=helper fault=kill"
    ),
    "patched-trainer-fsdp2-kill": (
        "front_end=patched_trainer ranks=2 parallel=fsdp2 accumulate=2 data=stream reader=webdataset"
        " masked=True nan=True asks_to_resume=False fault=kill"
    ),
    "trainer-wait-stock-checkpoint": "front_end=trainer data=stream batch=wait masked=True from_stock_checkpoint=True",
    "accelerate-wait-kill": (
        "front_end=accelerate ranks=2 parallel=zero2 offload=True precision=bf16 accumulate=2 data=stream"
        " sets_epoch=True holds_scheduler=True spelling=property batch=wait nan=True fault=kill"
    ),
    "lightning-wait-kill": (
        "front_end=lightning batch=wait curriculum=True spelling=getattr other_job=before asks_to_resume=False"
        " nan=True fault=kill"
    ),
    "patched-lightning-beside-another": (
        "front_end=patched_lightning other_job=beside asks_to_resume=False fault=time_limit"
    ),
    "accelerate-fsdp2-kill": "front_end=accelerate ranks=2 parallel=fsdp2 fault=kill",
    "lightning-fsdp2-kill": "front_end=lightning ranks=2 parallel=fsdp2 nan=True fault=kill",
    "fabric-kill": "front_end=fabric curriculum=True spelling=method condition=late_rank fault=kill",
    "plain-wait-kill": (
        "ranks=2 lora=True workers=1 data=stream buffers=True sets_epoch=True spelling=helper batch=wait"
        " condition=slow_close fault=kill"
    ),
    "accelerate-stop-in-hang": (
        "front_end=accelerate parallel=zero0 accumulate=2 lora=True hook=attribute holds_scheduler=True"
        " spelling=helper other_files=True fault=stop_in_hang"
    ),
    "lightning-kill": "front_end=lightning best_model=True reader=one_buffer clears_output=True fault=kill",
    "known-read-ahead": "data=stream shuffle_buffer=True curriculum=True",
    "known-autosave-of-a-stream": (
        "front_end=accelerate data=stream shuffle_buffer=True curriculum=True asks_to_resume=False"
        " fault=stop_in_hang"
    ),
    "known-autosave-of-a-collator": "data=stream reader=litdata curriculum=True asks_to_resume=False fault=stop",
}


def _parsed(table, *common):
    return {name: parse([*common, *words.split()]) for name, words in table.items()}


IN_CI = _parsed(_TITAN_IN_CI, "front_end=titan") | _parsed(_OTHERS_IN_CI)
IN_LONG = _parsed(_TITAN_IN_LONG, "front_end=titan") | _parsed(_OTHERS_IN_LONG)


def seeded(seed):
    """Return the drawn cases of ``--long``. Their names are the same for every seed."""
    titan, other = (next(seeds.short_cases(seed, is_titan)) for is_titan in (True, False))
    return {"titan-seeded": titan, "seeded": other}
