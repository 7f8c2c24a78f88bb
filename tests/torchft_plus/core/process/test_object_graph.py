"""The walker of objects."""

from torchft_plus.core.process.object_graph import instance_dict, walk


def test_a_cycle_is_walked_once_and_nearest_first():
    graph = {"a": "bc", "b": "da", "c": "d", "d": "e", "e": "a"}
    assert "".join(walk("a", graph.get, key=str)) == "abcde"
    assert "".join(walk("a", graph.get, key=str, levels=2)) == "abc"


def test_a_temporary_object_does_not_pass_for_an_earlier_one():
    assert [box[0] for box in walk([[0]], lambda box: [[box[0] + 1]], levels=50)] == list(range(50))


def test_no_code_of_an_object_runs():
    class Lazy:
        def __getattribute__(self, _):
            raise AssertionError

        __eq__ = __hash__ = __getattribute__

    lazy = Lazy()
    lazy.parts = 7
    assert list(walk([lazy], lambda value: instance_dict(value).values()))[1:] == [7]
