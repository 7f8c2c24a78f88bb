"""A client of torch's store that lacks the token can neither read nor forge what the ranks put there."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from run_security import OTHER_TOKEN, TOKEN
from torch.distributed import HashStore, TCPStore

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.stores import Seal, SealedStore, serve_store
from torchft_plus.core.reduce.within_group import WithinGroup

lists_keys = pytest.mark.skipif(not hasattr(HashStore, "list_keys"), reason="this torch cannot list keys")


@pytest.mark.parametrize("value", ["", "\0\0", "loss 0.25" * 5])
def test_only_an_unchanged_value_with_its_own_secret_and_name_is_opened(value):
    seal = Seal(TOKEN, "scope")
    sealed = seal.close("name", value)
    assert seal.open("name", sealed) == value.encode()
    flipped = [sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :] for at in range(len(sealed))]
    cut_short = [sealed[:length] for length in range(len(sealed))]
    foreign = [seal.close("other", value), Seal(OTHER_TOKEN, "scope").close("name", value), value.encode()]
    for changed in [*flipped, *cut_short, sealed + b"\0", *foreign]:
        assert seal.open("name", changed) is None


@lists_keys
def test_names_and_values_are_hidden_from_other_tokens_and_scopes():
    SealedStore(store := HashStore(), TOKEN, "scope").set("folder", "/data/secret-project")
    (name,) = store.list_keys()
    assert "folder" not in name and b"secret" not in store.get(name)
    assert SealedStore(store, TOKEN, "scope").multi_get(["folder"]) == [b"/data/secret-project"]
    assert not SealedStore(store, OTHER_TOKEN, "scope").check(["folder"])
    assert not SealedStore(store, TOKEN, "later").check(["folder"])


@lists_keys
@pytest.mark.parametrize("is_copied", [False, True])
def test_an_overwritten_value_is_refused(is_copied):
    sealed = SealedStore(store := HashStore(), TOKEN, "scope")
    sealed.set("first", "1")
    (first,) = store.list_keys()
    sealed.set("second", "2")
    (second,) = set(store.list_keys()) - {first}
    store.set(first, store.get(second) if is_copied else "2")
    for read in (
        sealed.get,
        lambda key: sealed.multi_get([key]),
        lambda key: sealed.compare_set(key, "1", "3"),
    ):
        with pytest.raises(CommunicatorError, match="without the run's token has overwritten 'first'"):
            read("first")


def test_compare_set_acts_like_torchs():
    store = serve_store("127.0.0.1", 60_000)
    sealed = SealedStore(store, TOKEN, "scope")
    for expected, desired in [("5", "6"), ("", "0"), ("", "9"), ("0", "1"), ("0", "2"), ("1", "0")]:
        assert sealed.compare_set("key", expected, desired) == store.compare_set("key", expected, desired)


def ranks_at(port, size):
    stores = [SealedStore(TCPStore("127.0.0.1", port), TOKEN, "scope") for _ in range(size)]
    return [
        WithinGroup(stores[rank], rank, size, "127.0.0.1", 60_000, lambda _: None) for rank in range(size)
    ]


def test_the_ranks_of_a_group_connect_through_a_sealed_store():
    store = serve_store("127.0.0.1", 60_000)

    def mean(group, value):
        group.average([tensor := torch.tensor([value])])
        group.close(wait=True)
        return tensor.item()

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(mean, ranks_at(store.port, 3), [1.0, 2.0, 6.0])) == [3.0] * 3


def test_a_rank_stops_waiting_for_its_communicator_when_the_store_ends():
    served = [serve_store("127.0.0.1", 60_000)]
    second = ranks_at(served[0].port, 2)[1]
    served.clear()
    with pytest.raises(CommunicatorError, match="could not be built"):
        second.connect(torch.device("cpu"))
