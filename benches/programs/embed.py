"""``embed.py pool|blixard MODEL JOBS`` embeds 200 texts per job, and prints what the jobs report as JSON."""

import functools
import json
import random
import sys
import uuid
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np

WORDS = ("the", "queue", "runs", "every", "job", "in", "a", "sandbox", "and", "stores", "its", "result", "on", "disk")
WEIGHTS = "model/onnx/model.onnx"


@functools.cache
def load_model() -> tuple:
    import onnxruntime
    from tokenizers import Tokenizer

    tokenizer = Tokenizer.from_file("model/tokenizer.json")
    tokenizer.enable_padding()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    return tokenizer, onnxruntime.InferenceSession(WEIGHTS, options), uuid.uuid4().hex


def embed(number: int, texts: list[str]) -> tuple[str, int, float]:
    """Save the vectors. Return what identifies the loaded model and its file, and a checksum."""
    tokenizer, session, load = load_model()
    encoded = tokenizer.encode_batch(texts)
    ids = np.array([each.ids for each in encoded])
    mask = np.array([each.attention_mask for each in encoded])
    tokens = session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})[0]
    vectors = tokens.mean(axis=1, where=mask[..., None] > 0)
    np.save(f"out/{number}.npy", vectors)
    return load, Path(WEIGHTS).stat().st_ino, round(float(np.abs(vectors).sum()), 1)


def main(runner: str, model: str, jobs: int) -> None:
    choose = random.Random(0).choices
    chunks = [[" ".join(choose(WORDS, k=30)) for _ in range(200)] for _ in range(jobs)]
    if runner == "pool":
        Path("out").mkdir()
        Path("model").symlink_to(model)
        with ProcessPoolExecutor(2, initializer=load_model) as pool:
            reports = list(pool.map(embed, range(jobs), chunks))
    else:
        import blixard

        image = blixard.Image(python="3.14", requirements=[Path(__file__).with_name("embed-requirements.txt")])
        with blixard.Executor(warm="keep", image=image, input={"model": model}) as executor:
            reports = list(executor.map(embed, range(jobs), chunks))
    loads, files, checksums = zip(*reports, strict=True)
    print(json.dumps({"loads": len(set(loads)), "copies": len(set(files)), "checksums": checksums}))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
