"""An override that replaces the dataloader's config with a new one."""

import dataclasses

from torchtitan.config.override import override

from torchft_plus.titan import versions

if versions.check_installed() >= (0, 4):
    from torchtitan.components.data import GrainDataLoader as Loader
else:
    from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader as Loader


@override(target=Loader.Config, fqns=["dataloader"])
def fresh(config: Loader.Config) -> Loader.Config:
    return Loader.Config(
        **{one.name: getattr(config, one.name) for one in dataclasses.fields(config) if one.init}
    )
