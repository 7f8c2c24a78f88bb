"""A loop with Accelerate. As in Accelerate's examples, it saves the model before ``end_training``."""

import contract_recipe as recipe
import safetensors.torch


def train(probe):
    from accelerate.utils import ProjectConfiguration

    from torchft_plus.integrations.accelerate import Accelerator

    project = ProjectConfiguration(probe.save_to, automatic_checkpoint_naming=True, total_limit=recipe.KEEP)
    accelerator, model = Accelerator(cpu=True, project_config=project), recipe.Regressor()
    probe.training_begins(accelerator.manager)
    probe.hand_over("before", lambda: accelerator.is_main_process, accelerator.wait_for_everyone)
    loader = recipe.make_loader(accelerator.num_processes)
    model, optimizer, loader = accelerator.prepare(model, recipe.make_optimizer(model), loader)
    accelerator.load_state(probe.options.get("named", {"path": None})["path"])
    for _ in loader.epochs(recipe.EPOCHS):
        for batch in loader:
            accelerator.backward(model(*batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            calls_save = accelerator.is_main_process or not probe.options.get("saves_on_main_only")
            if accelerator.completed_steps % recipe.SAVE_EVERY == 0 and calls_save:
                accelerator.save_state()
            probe.step_ended()
    if accelerator.is_main_process or not probe.options.get("saves_on_main_only"):
        accelerator.save_model(model, f"{probe.save_to}/final")
    probe.hand_over("after", lambda: accelerator.is_main_process, accelerator.wait_for_everyone)
    accelerator.end_training()
    probe.own_code(accelerator.is_main_process)


def checkpoints(output):
    return {int(path.name.rpartition("_")[2]): path for path in output.glob("checkpoints/checkpoint_*")}


def final_weights(output):
    return safetensors.torch.load_file(output / "final/model.safetensors")


def expected_weights(job):
    return recipe.plain_torch()
