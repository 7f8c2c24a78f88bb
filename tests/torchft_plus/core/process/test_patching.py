import pytest

from torchft_plus.core.process.patching import replaced


class Base:
    inherited = "base"


class Derived(Base):
    @staticmethod
    def own():
        return "derived"


def test_own_and_inherited_attributes_are_restored_after_an_error():
    before = dict(vars(Derived))
    with pytest.raises(KeyError), replaced(Derived, inherited=1, own=2):
        assert (Derived.inherited, Derived.own, Base.inherited) == (1, 2, "base")
        raise KeyError
    assert dict(vars(Derived)) == before


def test_an_unknown_attribute_is_an_error_and_changes_nothing():
    instance = Derived()
    with pytest.raises(AttributeError, match="renamed"), replaced(instance, inherited=1, renamed=2):
        pass
    assert vars(instance) == {}
