"""What images cost. The first job downloads pandas, and the base image comes from a registry on loopback."""

from __future__ import annotations

import os
import sys
from functools import partial

from benches import environments
from benches.harness import Bench, Command, check, lengths
from benches.results import Cases, Figures, format_table
from tests.counterparts.base_rig import debian_base, registries
from tests.support.environments import index_variables

ROWS = {
    "First job with pandas": "`uv run`",
    "Map in a built image": "no image",
    "First command in a Debian base image": "`umoci unpack`",
}
"""Each case with its baseline."""


def measure_images(bench: Bench) -> str:
    venv, layout, jobs = environments.checkout(), debian_base(), lengths(bench.size(200, 6))

    def run_first(expected: str, *arguments: str) -> Figures:
        command: Command = [venv / "bin/blixard", "--data-dir", bench.new_directory(), "--quiet", "run", *arguments]
        output, figures = bench.run(command)
        check(output, expected)
        return figures

    def run_uv() -> Figures:
        env = index_variables() | {"UV_CACHE_DIR": str(bench.new_directory())}
        options = ["--no-project", "--no-config", "--system-certs", "--python", os.path.realpath(sys.executable)]
        output, figures = bench.run([venv / "bin/uv", "run", *options, "--with", "pandas", "first.py"], env)
        check(output, "3\n")
        return figures

    def unpack() -> Figures:
        return bench.run(["umoci", "unpack", "--rootless", "--image", layout, bench.new_directory() / "bundle"])[1]

    run_map = partial(bench.map, venv, "empty.py:length")
    run_map(lengths(1), "--with", "pandas")  # builds the image
    with registries() as registry:
        registry.push(layout, "public/base:latest")
        base = ["--base", f"{registry.tokens}/public/base", "--build-host", registry.token_service]
        cases: Cases = {
            "First job with pandas": partial(run_first, "3\n", "--with", "pandas", "first.py"),
            "`uv run`": run_uv,
            "Map in a built image": partial(run_map, jobs, "--with", "pandas"),
            "no image": partial(run_map, jobs),
            "First command in a Debian base image": partial(run_first, "ok\n", *base, "--", "echo", "ok"),
            "`umoci unpack`": unpack,
        }
        results = bench.measure(cases, turns=7, seconds=160)
    return format_table(
        ["Image", "Time", "Baseline", "Ratio"],
        *(
            [
                name,
                results.value(name, "s", "s"),
                f"{other}: {results.value(other, 's', 's')}",
                results.ratio(name, other, "s"),
            ]
            for name, other in ROWS.items()
        ),
    )
