"""The manual's table of features says what the tests show."""

import textwrap

import feature_table
import pytest


def test_the_table_in_the_manual_is_up_to_date():
    page = feature_table.PAGE.read_text()
    assert "| Feature |" in page
    assert page == feature_table.updated_page(), "run python tests/contract/feature_table.py"


def test_cells_follow_from_the_front_ends_that_a_test_runs():
    source = """
        SOME = ("plain", "trainer")

        @pytest.mark.feature("All")
        def test_all(job): ...

        @pytest.mark.feature("Some")
        @pytest.mark.front_ends(*SOME, ranks=(1,))
        def test_some(undisturbed_run): ...

        @pytest.mark.feature("Some", "trainer", "lightning", refused=True)
        def test_refusal(tmp_path): ...
    """
    assert feature_table.table([textwrap.dedent(source)]).splitlines()[2:] == [
        "| All | yes | yes | yes | yes | yes | yes |",
        "| Some | yes |  |  | partly |  | refused |",
    ]


@pytest.mark.parametrize(
    ("names", "fixture"), [("", "tmp_path"), (', "plain"', "job"), (', "jax"', "tmp_path")]
)
def test_a_marker_with_missing_superfluous_or_unknown_front_ends_is_an_error(names, fixture):
    with pytest.raises(AssertionError, match="test_one"):
        feature_table.table([f'@pytest.mark.feature("One"{names})\ndef test_one({fixture}): ...'])
