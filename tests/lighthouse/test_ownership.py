"""A removal without the right to it is refused, and changes nothing."""

import pytest

from lighthouse.common import ownership
from lighthouse.common.ownership import NotOwned


@pytest.mark.parametrize(
    ("act", "error"),
    [
        (lambda file: ownership.remove_own(file), NotOwned),
        (lambda file: ownership.remove_own(file.parent / ".torchft_plus" / ".." / file.name), NotOwned),
        (lambda file: ownership.remove_own(file, within=file.parent / "run"), NotOwned),
        (lambda file: ownership.put_in_place(file, file.with_name("other")), NotOwned),
        (lambda file: ownership.remove_superseded(file, by=file), NotOwned),
        (lambda file: ownership.remove_superseded(file.parent, by=file), NotOwned),
        (lambda file: ownership.remove_superseded(file, by=file.with_name("missing")), FileNotFoundError),
        (lambda file: ownership.move(file.with_name("other"), file), FileExistsError),
    ],
)
def test_a_users_file_is_left_alone(tmp_path, act, error):
    (file := tmp_path / "model.pt").write_text("weights")
    with pytest.raises(error):
        act(file)
    ownership.remove_if_empty(tmp_path)
    assert file.read_text() == "weights"


def test_a_link_in_our_folder_is_not_followed(tmp_path):
    (tmp_path / "models").mkdir()
    (tmp_path / "models/best.pt").touch()
    (tmp_path / ".torchft_plus").symlink_to("models")
    assert ownership.remove_own(tmp_path / ".torchft_plus")
    assert [path.name for path in tmp_path.rglob("*")] == ["models", "best.pt"]
