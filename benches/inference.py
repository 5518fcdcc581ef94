"""Batch inference with a real model, which is downloaded from Hugging Face, on a worker that does not have it."""

from __future__ import annotations

import json

from benches import environments
from benches.harness import TIMEOUT, Bench, Command, check
from benches.results import Figures, format_table

DOWNLOAD = (
    "from huggingface_hub import snapshot_download as download;"
    "print(download('Xenova/all-MiniLM-L6-v2', allow_patterns=['tokenizer.json', 'onnx/model.onnx']))"
)
POOL, BLIXARD = "`ProcessPoolExecutor`", '`warm="keep"`'
TEXTS_PER_JOB = 200
PROGRAMS = environments.ROOT / "benches/programs"


def measure_inference(bench: Bench) -> str:
    venv = environments.checkout(PROGRAMS / "download-requirements.txt")
    pythons = {"blixard": venv, "pool": environments.python_3_14(PROGRAMS / "embed-requirements.txt")}
    model = bench.run([venv / "bin/python", "-c", DOWNLOAD], timeout=10 * TIMEOUT)[0].strip()
    jobs = bench.size(100, 6)
    checksums: list[list[float]] = []

    def run(runner: str, env: dict[str, str]) -> Figures:
        program = bench.directory / "programs/embed.py"
        command: Command = [pythons[runner] / "bin/python", program, runner, model, str(jobs)]
        output, figures = bench.run(command, env, timeout=10 * TIMEOUT, cwd=bench.new_directory())
        report = json.loads(output)
        checksums.append(report.pop("checksums"))
        check(checksums[-1], checksums[0])
        return {"s": figures["s"], **report}

    def run_on_new_worker() -> Figures:
        with bench.serve(venv, "--no-worker") as server:
            env = {"BLIXARD_SERVER__URL": server.url, "BLIXARD_STORAGE__DATA_DIR": str(bench.new_directory())}
            with bench.start([venv / "bin/blixard", "worker"], env):
                image = ("--python", "3.14", "--requirements", PROGRAMS / "embed-requirements.txt")
                bench.run([venv / "bin/blixard", "run", *image, "--", "true"], env)  # Installing is not measured.
                return run("blixard", env)

    results = bench.measure({POOL: lambda: run("pool", {}), BLIXARD: run_on_new_worker}, turns=1, seconds=400)
    return format_table(
        [f"{jobs * TEXTS_PER_JOB:,} texts in {jobs} jobs", "Time", "Ratio", "Loads", "Copies of the weights"],
        *(
            [
                name,
                results.value(name, "s", "s"),
                "" if name == POOL else results.ratio(name, POOL, "s"),
                *(results.value(name, figure, statistic=max).removesuffix(".0") for figure in ("loads", "copies")),
            ]
            for name in (POOL, BLIXARD)
        ),
    )
