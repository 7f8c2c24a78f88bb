"""Create a small tokenizer and text dataset for torchtitan's debug models, without a download.

``python -m torchft_plus.titan.assets --out DIR`` writes ``DIR/tokenizer`` (for ``hf_assets_path``) and ``DIR/text``
(for ``dataset_path`` with the dataset "c4_test"). The text is the prose of the Python language reference, which is
installed with Python.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import random
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal

BEGIN = "<|begin_of_text|>"
END = "<|end_of_text|>"
_DOCUMENT_CHARACTERS = 400


def _words(text: str) -> list[str]:
    return text.split()


_NAMES = _words("Ada Ben Cleo Dara Emil Fay Gus Hana Ivo Juno Kai Lena Milo Nora Otto Pia")
_PLACES = _words("harbour mill orchard library station bridge market garden workshop lighthouse")
_THINGS = _words("lantern ladder kettle map violin bicycle letter clock basket engine")
_ACTS = _words("finds repairs borrows paints loses returns sells hides carries measures")
_REASONS = (
    "because the door was open",
    "while the others waited",
    "although nobody had asked",
    "until the bell rang",
    "and wrote it down",
)


def sentences(random_source: random.Random) -> Iterator[str]:
    """Yield an endless stream of random sentences with a simple grammar that a model can learn."""
    pick = random_source.choice
    while True:
        who, other = random_source.sample(_NAMES, 2)
        form = random_source.randrange(3)
        if form == 0:
            yield f"{who} {pick(_ACTS)} the {pick(_THINGS)} at the {pick(_PLACES)}."
        elif form == 1:
            yield f"At the {pick(_PLACES)}, {who} {pick(_ACTS)} {other}'s {pick(_THINGS)} {pick(_REASONS)}."
        else:
            yield f"{who} and {other} meet near the {pick(_PLACES)} {pick(_REASONS)}."


def documents(seed: int, count: int) -> list[str]:
    """Return ``count`` generated texts of 3 to 12 sentences. They depend only on ``seed``."""
    random_source = random.Random(seed)
    stream = sentences(random_source)
    return [" ".join(next(stream) for _ in range(random_source.randint(3, 12))) for _ in range(count)]


def python_documents(seed: int) -> list[str]:
    """Return the prose of Python's ``help()`` topics as shuffled texts of a few paragraphs, without code and tables.

    Raises:
        ImportError: This installation of Python lacks ``pydoc_data``.
    """
    from pydoc_data.topics import topics

    texts = [""]
    seen = set[str]()
    for _, topic in sorted(topics.items()):
        for block in re.split(r"\n\s*\n", topic):
            paragraph = " ".join(block.split())
            letters = sum(character.isalpha() or character == " " for character in paragraph)
            is_prose = paragraph.endswith((".", ":")) and letters > max(40, 0.88 * len(paragraph))
            if is_prose and paragraph not in seen:  # Some topics contain others.
                seen.add(paragraph)
                if len(texts[-1]) >= _DOCUMENT_CHARACTERS:
                    texts.append("")
                texts[-1] = f"{texts[-1]}\n{paragraph}".lstrip()
    random.Random(seed).shuffle(texts)
    return texts


def write_tokenizer(folder: Path, texts: Sequence[str], vocabulary: int) -> int:
    """Train a byte-level BPE tokenizer of at most ``vocabulary`` tokens, and save it in the Hugging Face format.

    Returns:
        The actual vocabulary size.
    """
    # The trainer's threads may break ties in a different order each time. One thread makes it deterministic.
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocabulary,
        special_tokens=[BEGIN, END],
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    folder.mkdir(parents=True, exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    config = {
        "bos_token": BEGIN,
        "eos_token": END,
        "add_bos_token": True,
        "add_eos_token": True,
        "tokenizer_class": "PreTrainedTokenizerFast",
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")
    return tokenizer.get_vocab_size()


def write_text(folder: Path, texts: Sequence[str]) -> None:
    """Write one JSON object per line, like the C4 dataset: ``{"text": ...}``."""
    folder.mkdir(parents=True, exist_ok=True)
    lines = "".join(json.dumps({"text": text}) + "\n" for text in texts)
    (folder / "data.json").write_text(lines, encoding="utf-8")


def make(
    out: Path,
    *,
    seed: int = 1,
    count: int = 4000,
    vocabulary: int = 512,
    text: Literal["generated", "python"] = "generated",
) -> None:
    """Write the tokenizer and the text dataset under ``out``.

    Args:
        out: The folder in which to create ``tokenizer/`` and ``text/``.
        seed: Random seed for the generated text, or for the order of Python's.
        count: Maximum number of texts, of about 80 words each.
        vocabulary: Maximum vocabulary size. torchtitan's debug model supports 2048.
        text: "python" for ``python_documents``, or "generated" for ``documents``, which is the same on every version
            of Python.
    """
    texts = python_documents(seed)[:count] if text == "python" else documents(seed, count)
    write_tokenizer(out / "tokenizer", texts[:1000], vocabulary)
    write_text(out / "text", texts)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m torchft_plus.titan.assets", description=__doc__)
    parser.add_argument(
        "--out", type=Path, required=True, help="folder in which to create tokenizer/ and text/"
    )
    parser.add_argument(
        "--text",
        choices=("python", "generated"),
        default="python",
        help="Python's documentation (the default), or any amount of generated sentences",
    )
    parser.add_argument("--seed", type=int, default=1, help="random seed")
    parser.add_argument("--count", type=int, default=4000, help="maximum number of texts")
    options = parser.parse_args(arguments)
    if options.count < 1:
        parser.error("--count must be at least 1")
    if options.text == "python" and importlib.util.find_spec("pydoc_data") is None:
        parser.error("this Python was installed without its documentation (pydoc_data): use --text generated")
    vocabulary = 2048 if options.text == "python" else 512
    make(options.out, seed=options.seed, count=options.count, vocabulary=vocabulary, text=options.text)
    print(f"wrote {options.out / 'tokenizer'} and {options.out / 'text'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
