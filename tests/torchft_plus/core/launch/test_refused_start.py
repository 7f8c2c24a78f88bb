"""A launch that is refused removes what it has created in its folder, and nothing else."""

import pytest

from torchft_plus import ConfigError, run_job


@pytest.mark.parametrize("name", ["token", "versions/1/model.pt"])
def test_a_users_file_under_one_of_our_names_stays(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (file := tmp_path / "out" / name).parent.mkdir(parents=True)
    file.write_text("mine")
    text = '[launch]\nreplicas = 1\ncommand = ["python", "train.py"]\nfolder = "out"\ncopy_code = true\n'
    (tmp_path / "run.toml").write_text(text)
    with pytest.raises(ConfigError, match="name another"):
        run_job(tmp_path / "run.toml")
    assert file.read_text() == "mine"
    assert not (tmp_path / "out/events").exists()
