"""Recorded settings show what has changed, and hold neither secrets nor values that differ in every launch."""

import shlex

import pytest

from torchft_plus.core.process.shown_settings import GIVEN_VARIABLE, HIDDEN, ShownSettings

SECRET = "hunter2"
OPAQUE = "Zq3vT8nLw1Xc7Rb5Yk9Md2Pf"


def shown(arguments, folder="/runs/a", **environment):
    settings = ShownSettings(environment, folder)
    settings.add_arguments(shlex.split(arguments))
    return settings.values


@pytest.mark.parametrize(
    ("arguments", "secret"),
    [
        *(
            (form.format(SECRET), SECRET)
            for form in (
                "--hf_token {}",
                "--api-key={}",
                "--apiKey {}",
                "+wandb.key={}",
                "--db-password a={}",
                "--password -{}",
                "-p {}",
                "-p{}",
                "{}",
                "--data s3://user:{}@bucket/set",
                "--data s3://user:a/{}@bucket/set",
                "--data abfs://box/set?sig={}",
                "--notify https://example.com/{}",
                "--options user=a,password={}",
                '--options \'{{"token": "{}"}}\'',
                '--options \'{{"token":"{}"}}\'',
                "--header 'Authorization: Bearer {}'",
                "-c 'WANDB_API_KEY={} python train.py'",
            )
        ),
        ("--pin 4711", "4711"),
        (f"--wandb {OPAQUE}", OPAQUE),
        (f"--wandb {OPAQUE}==", OPAQUE),
        ("--service 123e4567-e89b-12d3-a456-426614174000", "426614174000"),
        ("--account wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY", "K7MDENG"),
        ("--login from-the-shell", "from-the-shell"),
    ],
)
def test_a_secret_is_not_kept(arguments, secret):
    values = shown(arguments, MY_API_TOKEN="from-the-shell")
    assert values and secret not in repr(values)


def test_ordinary_settings_are_readable():
    arguments = (
        "--lr 1e-4 --max_tokens=512 --tokenizer gpt2 --bf16 opt.name=adamw --data s3://u:p@b/set-v2 -b 8"
    )
    assert shown(f"{arguments} --model meta-llama/Llama-3.1-8B --betas 0.9 --betas 0.95 --shift -1") == {
        "--lr": "0.0001",
        "--max_tokens": "512",
        "--tokenizer": "gpt2",
        "--bf16": "true",
        "opt.name": "adamw",
        "--data": "s3://b/set-v2",
        "-b": "8",
        "--model": "meta-llama/Llama-3.1-8B",
        "--betas": "[0.9, 0.95]",
        "--shift": "-1",
    }


def test_a_value_of_launch_env_is_hidden_under_any_name_and_its_change_shows():
    first, second = (
        shown(f"--db {one}", DB=one, **{GIVEN_VARIABLE: "A=DB"}) for one in ("hunter2", "hunter3")
    )
    assert "hunter" not in repr(first) and first != second


def test_a_small_number_is_shown_although_its_name_has_the_word_of_a_secret():
    values = shown("--max_token_length 2048 --token_dropout 0.1 --num_key_value_heads 8 --token 123456")
    assert list(values.values()) == ["2048", "0.1", "8", HIDDEN]


def test_the_name_of_a_class_is_no_secret():
    assert shown("--scheduler LRSchedulersContainer.Config") == {
        "--scheduler": "LRSchedulersContainer.Config"
    }


def test_a_doubtful_value_shows_its_change_and_a_new_token_shows_none():
    assert shown("--prompt 'a b'") != shown("--prompt 'a c'")
    assert shown("--token a") == shown("--token b")


def test_ports_job_ids_and_run_folders_are_equal_in_all_launches():
    def of_job(job):
        arguments = (
            f"--master_port {job} --local-rank={job} --name try-{job} --job {job} --logs /runs/{job}/tb"
        )
        return shown(arguments, f"/runs/{job}", SLURM_JOB_ID=job)

    assert of_job("29500") == of_job("29501")
    assert set(of_job("29500")) == {"--name", "--job", "--logs"}
