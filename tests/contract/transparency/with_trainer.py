"""Hugging Face's Trainer, with a callback that has every hook."""

import transformers

from transparency import recording
from transparency.recording import ACCUMULATE, BATCH, RECORDER, STEPS


class Callback(recording.Recording, transformers.TrainerCallback):
    role = "callback"


def _noting(name):
    def hook(self, args, state, control, **_):
        progress = [round(state.epoch or 0, 6), state.max_steps]
        self.note(name, state.global_step, progress=progress)

    return hook


for _name in vars(transformers.TrainerCallback):
    if _name.startswith("on_"):
        setattr(Callback, _name, _noting(_name))


def train(case, is_ported):
    if is_ported:
        from torchft_plus.integrations.transformers import Trainer
    else:
        from transformers import Trainer

    class Curriculum(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            dataset.stage = state.global_step

    class SamplingTrainer(Trainer):
        def _get_train_sampler(self, *_):
            return recording.Sampler()

    arguments = transformers.TrainingArguments(
        str(RECORDER.folder / "output"),
        use_cpu=True,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        dataloader_num_workers=case.workers,
        accelerator_config={"dispatch_batches": case.data == "dispatched"},
        lr_scheduler_type="constant",
        max_grad_norm=0.0,
        max_steps=STEPS,
        logging_steps=2,
        save_steps=4,
        report_to=[],
        disable_tqdm=True,
    )
    RECORDER.ask_framework = lambda: [arguments.process_index, arguments.world_size]
    model = recording.Model()
    dataset = recording.Dataset() if case.data == "map" else recording.Stream()
    trainer = SamplingTrainer(
        model,
        arguments,
        data_collator=recording.Collator(),
        train_dataset=dataset,
        callbacks=[Callback(), Curriculum()],
        optimizers=(recording.make_optimizer(model), None),
    )
    trainer.train()
