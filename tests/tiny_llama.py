"""A recipe for torchtitan 0.4 and 0.5: its debug model, cut to one narrow layer so that a step takes milliseconds."""

from unittest import mock

from torchtitan.models.llama3 import flavors
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

_WIDTH = 32
_HEADS = 2
_WORDS = 512


def narrow_layers(layers=1):
    """Return a context in which the debug model gets narrow layers. It then needs ``narrow_rest``."""
    build_layers = flavors._build_llama3_layers

    def build(**sizes):
        sizes["rope"].dim = _WIDTH // _HEADS
        return build_layers(
            **sizes | {"n_layers": layers, "dim": _WIDTH, "hidden_dim": _WIDTH, "n_heads": _HEADS}
        )

    return mock.patch.object(flavors, "_build_llama3_layers", build)


def narrow_rest(model):
    model.dim = model.tok_embeddings.embedding_dim = model.lm_head.in_features = _WIDTH
    model.norm.normalized_shape = _WIDTH
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = _WORDS
    return model


def tiny_llama(tokens, layers=1):
    """``tokens`` is the size of a micro-batch."""
    with narrow_layers(layers):
        config = llama3_debugmodel(tokens)
    model = narrow_rest(config.model)
    if hasattr(model, "local_compile"):
        model.local_compile.regions = []
    else:
        model.local_compile_regions = []
    config.loss.loss_fn.global_vocab_size = _WORDS
    config.loss.num_chunks = 2
    config.training.num_tokens_per_microbatch_per_dp_rank = tokens
    config.activation_remat = None
    config.comm.trace_buf_size = 0
    config.debug.seed = 1
    config.debug.enable_structured_logging = False
    return config
