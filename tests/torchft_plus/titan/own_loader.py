"""An override of torchtitan 0.3 that puts a new config in the place of the dataloader's."""

from torchtitan.config.override import override
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader


@override(target=HuggingFaceTextDataLoader.Config, fqns=["dataloader"])
def fresh(config: HuggingFaceTextDataLoader.Config) -> HuggingFaceTextDataLoader.Config:
    return HuggingFaceTextDataLoader.Config(dataset=config.dataset, dataset_path=config.dataset_path)
