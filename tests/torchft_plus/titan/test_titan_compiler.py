"""What a restarted rank need not repeat of ``torch.compile``."""

import importlib.util
import os
from unittest import mock

import pytest
import torch
from torch._functorch._aot_autograd import autograd_cache
from torch._inductor import codecache, config
from torch.nn.attention import SDPBackend, sdpa_kernel

from torchft_plus.titan import compiler


def graph_of_attention(backends):
    def attention(query):
        with sdpa_kernel(backends, set_priority=True):
            return torch.nn.functional.scaled_dot_product_attention(query, query, query)

    graphs = []
    torch.compiler.reset()
    compiled = torch.compile(
        attention, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True
    )
    compiled(torch.ones(1, 1, 2, 8))
    return graphs[0]


def test_a_layer_that_chooses_its_attention_is_cached_under_that_choice():
    choices = ([SDPBackend.MATH, SDPBackend.FLASH_ATTENTION], [SDPBackend.FLASH_ATTENTION, SDPBackend.MATH])
    graphs = [graph_of_attention(choice) for choice in (*choices, choices[0])]
    with config.patch(unsafe_marked_cacheable_functions={"users.function": "7"}, fx_graph_cache=True):
        with pytest.raises(autograd_cache.BypassAOTAutogradCache, match="_backend_from_string"):
            autograd_cache.check_cacheable(graphs[0])
        compiler.cache_chosen_attention()
        autograd_cache.check_cacheable(graphs[0])
        assert config.unsafe_marked_cacheable_functions["users.function"] == "7"
    first, other, again = (graph.code for graph in graphs)  # The cache's key contains this.
    assert first == again != other


@pytest.mark.slow
def test_hashing_the_sources_starts_no_thread_and_leaves_no_file_to_read():
    hashes = [codecache.torch_key]
    if importlib.util.find_spec("triton"):
        hashes.append(importlib.import_module("triton.runtime.cache").triton_key)
    threads = set(os.listdir("/proc/self/task"))
    compiler.hash_sources()
    assert threads >= set(os.listdir("/proc/self/task"))
    with mock.patch("builtins.open", side_effect=AssertionError):
        assert all(source_hash() for source_hash in hashes)
