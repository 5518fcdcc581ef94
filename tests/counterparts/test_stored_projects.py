"""Schedules, triggers, IDs and maps of a project still match after an upgrade, and IDs after an unrelated edit."""

import sys

import pytest

import blixard
from blixard.protocol.tokens import CreateTokenRequest, Scope
from tests.counterparts.uv_rig import PROJECT, package, place, values
from tests.integration.serve_rig import running
from tests.support import previous_release

__all__ = ["place", "values"]

JOB = """
import blixard, os, sys
app = blixard.App("a")
@app.job(image=blixard.Image(lock="pyproject.toml"))
def draw(_=None):
    import shop.tax
    return os.urandom(8).hex()
if __name__ == "__main__":
    print(app.schedule("nightly", draw, "0 3 29 2 *").created_at)
    if sys.argv[1:]:
        print(draw.submit_batch([1], resume=sys.argv[1] == "resume" or sys.argv[1]).id)
"""
SUBMIT = f"-m blixard submit --id may {PROJECT} job.py:draw"
COMMAND = f"-m blixard submit --id command {PROJECT} -- true"
MAP = f"-m blixard map --resume {PROJECT} job.py:draw list"
TRANSACTION = "-m blixard transaction jobs"
DEFINITIONS = [
    f"-m blixard schedule add weekly --cron '0 3 29 2 *' {PROJECT} job.py:draw",
    f"-m blixard trigger add push --from github {PROJECT} job.py:draw",
]
release = pytest.mark.release


@pytest.fixture
def shop(place):
    place.write(package(".", "shop") | {"job.py": JOB, "src/shop/tax.py": "", "src/shop/views.py": "", "list": "a\n"})
    place.write({"src/.env": "secret", "src/shop/conversion.py": "", ".gitignore": "conversion.py"})
    place.write({"jobs": f"--id one {PROJECT} job.py:draw\n--id two {PROJECT} job.py:draw"})
    (place.directory / "src/shop/settings.env").symlink_to("../.env")
    place.run("git init")
    place.environment["BLIXARD_STORAGE__DATA_DIR"] = str(place.data)
    return place


def python(shop, command, version=None, **options):
    return shop.run(f"{previous_release.python(version) if version else sys.executable} {command}", **options)


def check_upgrade(shop, version, commands):
    # Releases before 0.10 have no --resume, because their maps always resume.
    stored = [python(shop, command.replace(" --resume", ""), version).stdout for command in commands]
    check_repeated(shop, commands, stored)


def check_repeated(shop, commands, stored):
    for command, expected in zip(commands, stored, strict=True):
        printed = python(shop, command).stdout
        assert command in DEFINITIONS or printed == expected, command


@pytest.mark.parametrize("version", ["0.4.0", "0.5.0"])
@pytest.mark.parametrize(
    "commands",
    [
        pytest.param(["job.py resume", SUBMIT], id="main"),
        pytest.param([MAP, COMMAND, TRANSACTION, *DEFINITIONS], id="others", marks=release),
    ],
)
def test_upgrade(shop, version, commands):
    check_upgrade(shop, version, commands)


@pytest.mark.parametrize("version", [pytest.param("0.4.0", marks=release), "0.5.0"])
def test_upgrade_of_a_built_project(shop, version):
    shop.write({"pyproject.toml": '[project]\nname = "shop"\nversion = "1"\ndynamic = ["dependencies"]'})
    check_upgrade(shop, version, ["job.py resume", COMMAND])


@release
@pytest.mark.parametrize("version", ["0.4.0", "0.5.0"])
def test_upgrade_with_a_token_that_only_submits(shop, version):
    commands = ["job.py", TRANSACTION]
    stored = [python(shop, command, version).stdout for command in commands]
    with running(shop.data) as server, blixard.Client(lambda: blixard.open_client(data_dir=shop.data)) as client:
        token = client.create_token(CreateTokenRequest(name="deploy", scopes=[Scope.SUBMIT]))
        del shop.environment["BLIXARD_STORAGE__DATA_DIR"]
        shop.environment |= {"BLIXARD_SERVER": server.url, "BLIXARD_TOKEN": token.secret}
        check_repeated(shop, commands, stored)


@pytest.mark.parametrize("command", ["job.py", *(pytest.param(each, marks=release) for each in DEFINITIONS)])
def test_any_changed_file_conflicts_with_a_definition(shop, command):
    python(shop, command)
    shop.write({"src/shop/views.py": "edited = 1"})
    assert "replace" in python(shop, command, fails=True).stderr


@pytest.mark.parametrize("command", [SUBMIT, pytest.param(TRANSACTION, marks=release)])
def test_only_imported_files_conflict(shop, command):
    python(shop, command)
    shop.write({"src/shop/views.py": "edited = 1"})
    assert "differs in shop/views.py," in python(shop, command).stderr
    shop.write({"src/shop/tax.py": "edited = 1"})
    python(shop, command, fails=True)


def test_other_options_still_conflict(shop):
    python(shop, SUBMIT)
    shop.write({"src/shop/views.py": "edited = 1"})
    assert "a different job" in python(shop, SUBMIT.replace("--id", "--retries 1 --id"), fails=True).stderr


def test_map_names_changed_files_and_can_ignore_them(shop):
    ignoring = f"{MAP} --ignore-project-files"
    first = python(shop, MAP)
    shop.write({"src/shop/app.log": ""})
    assert python(shop, ignoring).stdout == first.stdout
    second = python(shop, MAP)
    assert second.stdout != first.stdout
    assert "differs in shop/app.log," in second.stderr
    shop.write({"src/shop/tax.py": "edited = 1"})
    assert python(shop, ignoring).stdout not in {first.stdout, second.stdout}


@release
def test_map_from_python_can_ignore_changed_files(shop):
    batch = python(shop, "job.py resume", "0.5.0").stdout.splitlines()[-1]
    (shop.directory / "src/shop/views.py").unlink()
    python(shop, "-m blixard schedule remove nightly")  # It would conflict with the changed project.
    assert python(shop, "job.py ignore-project-files").stdout.splitlines()[-1] == batch
    assert "resume='ignore-project-files'" in python(shop, "job.py resume").stderr
