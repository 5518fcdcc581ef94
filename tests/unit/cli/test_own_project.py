"""No hint suggests fetching the user's own project from a package index."""

import pytest

from tests.support.cli import FAILED, NEEDS
from tests.unit.cli.fake_client import Ending


@pytest.mark.parametrize(
    ("settings", "package"),
    [('[project]\nname = "My.Shop"', "other"), ('[tool.poetry]\nname = "my-shop"', "other"), ("[broken", "my_shop")],
)
def test_a_missing_module_of_the_project_is_installed_from_its_directory(shell, here, settings, package):
    (here / "pyproject.toml").write_text(settings)
    (here / "src" / package).mkdir(parents=True)
    output = (("stderr", b"ModuleNotFoundError: No module named 'my_shop'\n"),)
    shell.runner = lambda spec, job: Ending(outcome=FAILED, exit_code=1, output=output)

    assert f"pip install -e {here}\n" in shell.run("run", "hello.py").err


def test_a_script_header_that_names_the_project(shell, here):
    (here / "pyproject.toml").write_text('[project]\nname = "my-shop"')
    (here / "hello.py").write_text(NEEDS.format('"my_shop>=1", "no-such-one"'))

    said = shell.run("run", "hello.py")

    assert f"pip install -e {here}\n" in said.err
    assert (said.code, shell.clients) == (2, [])
