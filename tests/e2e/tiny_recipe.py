"""``tiny_llama`` as a complete recipe for torchtitan 0.4, which reads the folder "assets"."""

from tiny_llama import tiny_llama
from torchtitan.components import data
from torchtitan.components.data.text_datasets import TextProcessor


def recipe():
    config = tiny_llama(16, layers=2)
    config.hf_assets_path = "assets/tokenizer"
    source = data.IndexedJsonlSource.Config(patterns=("assets/text/data.json",))
    texts = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=texts)
    config.training.num_tokens_per_train_step = 64
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    return config
