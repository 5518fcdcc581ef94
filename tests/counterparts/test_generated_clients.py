"""Clients that are generated from the OpenAPI document compile, submit a named job and read its result."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator

import pytest

from blixard.protocol.routes import DELIVER, PREFIX, ROUTES
from tests.counterparts.install import HERE, install, run_go
from tests.counterparts.node_rig import NODE
from tests.ports import hold_ports
from tests.support.manual import GUIDES, Example, Section, blocks
from tests.support.manual_runner import Shell

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
GUIDE = "other-services.md"


@pytest.fixture
def shell(tmp_path) -> Iterator[Shell]:
    """A directory with the guide's files, and a server with its function."""
    with hold_ports() as port, contextlib.closing(Shell(tmp_path, port)) as shell:
        for _, name, body in blocks(GUIDES / GUIDE):
            if name:
                (shell.directory / name).write_text(body.replace("3020", shell.port))
        for command in Section(GUIDE, "Deploy the functions").blocks[-1]:
            shell.run(Example(command, 0, ""))
        shell.run(Example("export TOKEN=$(blixard token create shop --role editor)", 0, ""))
        yield shell


def render_example_bodies() -> str:
    """Return TypeScript that assigns each route's example to the type of its body."""
    lines = ['import type { paths } from "./blixard.js";']
    for route in ROUTES:
        if route.example is not None and route is not DELIVER:
            kind = f'NonNullable<paths["{PREFIX}{route.path}"]["{route.method.lower()}"]["requestBody"]>["content"]'
            lines.append(f'({json.dumps(route.example)}) satisfies {kind}["application/json"];')
    assert len(lines) > 40
    return "\n".join(lines)


def test_the_typescript_program_of_the_guide(shell):
    (shell.directory / "node_modules").symlink_to(install("openapi_typescript") / "node_modules")
    (shell.directory / "bodies.mts").write_text(render_example_bodies())
    (_, generate), _, (build, start) = Section(GUIDE, "Submit from TypeScript").blocks
    shell.run(Example(f'export PATH="{NODE.parent}:$PWD/node_modules/.bin:$PATH" REDOCLY_TELEMETRY=off', 0, ""))
    for command in (generate, f"{build} bodies.mts"):
        shell.run(Example(command.removeprefix("npx "), 0, ""))
    shell.run(Example(start, 0, "order 9"))


def test_a_go_program(shell):
    installed = install("oapi_codegen")
    for path in (installed / "go.mod", installed / "go.sum", HERE / "generated_clients/main.go"):
        shutil.copy(path, shell.directory)
    shell.run(Example("curl -fsO http://127.0.0.1:3020/api/v1/openapi.json", 0, ""))
    generator, *arguments = Section(GUIDE, "Submit from TypeScript").inline("oapi-codegen").split()
    run_go(installed, "tool", generator, "-o", "client.go", *arguments, cwd=shell.directory)
    run_go(installed, "build", "-o", "submit", cwd=shell.directory)
    shell.run(Example("./submit http://127.0.0.1:3020", 0, "order 10"))
