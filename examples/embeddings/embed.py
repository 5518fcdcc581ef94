"""Embed the lines of a file with MiniLM. The model is sent to each worker once, and loaded once per slot.

pip install huggingface-hub numpy
uv python install 3.14
python embed.py texts.txt vectors.npy
"""

import functools
import sys
from pathlib import Path

import numpy as np

import blixard

app = blixard.App("embeddings")
TEXTS_PER_JOB = 200
# ONNX Runtime has no build for Python 3.15.
IMAGE = blixard.Image(python="3.14", packages=["numpy", "onnxruntime", "tokenizers"])


@functools.cache
def load_model() -> tuple:
    import onnxruntime
    import tokenizers

    tokenizer = tokenizers.Tokenizer.from_file("model/tokenizer.json")
    if tokenizers.__version__.startswith("0."):
        tokenizer.enable_padding()
    else:
        tokenizer.padding = tokenizers.Padding()
        tokenizer = tokenizer.compile()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # A worker runs one job per CPU.
    return tokenizer, onnxruntime.InferenceSession("model/onnx/model.onnx", options)


@app.job(warm="keep", image=IMAGE)
def embed(texts: list[str]) -> list[list[float]]:
    tokenizer, session = load_model()
    encoded = tokenizer.encode_batch(texts)
    ids = np.array([each.ids for each in encoded])
    mask = np.array([each.attention_mask for each in encoded])
    tokens = session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})[0]
    sums = (tokens * mask[..., None]).sum(axis=1)
    return (sums / np.linalg.norm(sums, axis=1, keepdims=True)).tolist()


def embed_line(line: str) -> list[float]:
    """For `blixard map`, which passes one line to each job."""
    return embed([line])[0]


if __name__ == "__main__":
    from huggingface_hub import snapshot_download

    model = snapshot_download("Xenova/all-MiniLM-L6-v2", allow_patterns=["tokenizer.json", "onnx/model.onnx"])
    lines = Path(sys.argv[1]).read_text().splitlines()
    chunks = [lines[start : start + TEXTS_PER_JOB] for start in range(0, len(lines), TEXTS_PER_JOB)]
    vectors = np.concatenate(list(embed.options(input={"model": model}).map(chunks)), dtype=np.float32)
    np.save(sys.argv[2], vectors)
    print(vectors.shape)
