"""What `make dist` builds, or a Git URL, as strangers install it: bare, by pip, uv and pipx, outside the checkout."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from email import message_from_bytes
from pathlib import Path

import pytest

from tests.counterparts.install import install
from tests.support.environments import output

ROOT = Path(__file__).parents[2]
DEADLINE = 600.0


class Newcomer:
    """Someone with a shell in an empty directory, and the files of a release."""

    def __init__(self, place: Path, files: Path, installers: Path) -> None:
        self.place = place
        self.files = files
        own = [str(Path(sys.executable).parent), f"{os.environ['CARGO_HOME']}/bin"]
        path = [entry for entry in os.environ["PATH"].split(":") if entry not in own]
        self.environment = {
            **{
                name: value
                for name, value in os.environ.items()
                if not name.startswith(("BLIXARD", "PYTHON", "VIRTUAL"))
            },
            "PATH": ":".join([str(place / "bin"), str(installers), *path]),
            "BLIXARD_STORAGE__DATA_DIR": str(place / "data"),
            "BLIXARD_CACHE": str(place / "cache"),
            "PIP_FIND_LINKS": " ".join(filter(None, [str(files), os.environ.get("PIP_FIND_LINKS")])),
            "UV_FIND_LINKS": str(files),
            **{name: str(place / "bin") for name in ("UV_TOOL_BIN_DIR", "PIPX_BIN_DIR")},
            **{name: str(place / "tools") for name in ("UV_TOOL_DIR", "PIPX_HOME")},
        }

    def run(self, command: str, directory: Path | None = None) -> str:
        """Run a command line and return its output."""
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=directory or self.place,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE,
            check=False,
        )
        assert done.returncode == 0, f"$ {command}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def run_main_job(self, prefix: str = "") -> None:
        (self.place / "hello.py").write_text("import sys\nprint('hello from', sys.argv[1:])\n")
        assert self.run(f"{prefix}blixard run hello.py -- world") == "hello from ['world']\n"


@pytest.fixture(scope="module")
def installers() -> Path:
    return install("installers") / "bin"


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if built := os.environ.get("BLIXARD_TEST_DIST"):  # `make release-check` tests the files that will be published.
        return Path(built)
    into = tmp_path_factory.mktemp("dist")
    subprocess.run([sys.executable, ROOT / "scripts" / "dist", "--into", into], check=True, timeout=3_000)
    return into


@pytest.fixture
def newcomer(tmp_path: Path, files: Path, installers: Path) -> Newcomer:
    (tmp_path / "bin").mkdir()
    return Newcomer(tmp_path, files, installers)


def only(files: Path, pattern: str) -> Path:
    (found,) = files.glob(pattern)
    return found


def test_the_wheel_runs_a_job(tmp_path, installers):
    """The other tests need the store's portable wheel, which takes minutes to compile."""
    subprocess.run([sys.executable, ROOT / "scripts" / "dist", "--without-store", "--into", tmp_path], check=True)
    newcomer = Newcomer(tmp_path, tmp_path, installers)
    newcomer.run(f"uv tool install {only(tmp_path, 'blixard-*.whl')}")
    newcomer.run_main_job()


@pytest.mark.timeout(3_600)
@pytest.mark.release
def test_an_index_takes_the_files(files: Path, installers: Path) -> None:
    subprocess.run([installers / "twine", "check", "--strict", *files.glob("blixard-*")], check=True)
    subprocess.run(
        [installers / "twine", "check", *files.glob("blixard_hiqlite-*")], check=True
    )  # It has no long text.
    assert "manylinux_2_" in only(files, "blixard_hiqlite-*.whl").name
    with zipfile.ZipFile(only(files, "blixard_hiqlite-*.whl")) as store:
        assert any(name.endswith("licenses/OTHERS.txt") for name in store.namelist())
    with zipfile.ZipFile(only(files, "blixard-*.whl")) as wheel:
        names = wheel.namelist()
        about = message_from_bytes(wheel.read(next(name for name in names if name.endswith("/METADATA"))))
    assert "blixard/py.typed" in names
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert about["License-Expression"] == "MIT"
    assert "Typing :: Typed" in about.get_all("Classifier", [])
    description = about.get_payload()
    assert description.startswith("# Blixard")
    assert "](docs/" not in description


@pytest.mark.timeout(900)
@pytest.mark.release
def test_the_first_line_of_the_readme_works(newcomer: Newcomer) -> None:
    """In the unpacked source distribution."""
    subprocess.run(["tar", "-xf", only(newcomer.files, "blixard-*.tar.gz"), "-C", newcomer.place], check=True)
    source = only(newcomer.place, "blixard-*")
    line = next(line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith("$ "))
    newcomer.run(line.removeprefix("$ "), source)
    newcomer.run_main_job(f". {source}/.venv/bin/activate && ")


@pytest.mark.timeout(900)
@pytest.mark.release
def test_uv_installs_the_command_and_the_store_of_a_cluster_without_cargo(newcomer: Newcomer) -> None:
    newcomer.run(f"uv tool install {only(newcomer.files, 'blixard-*.whl')}")
    newcomer.run_main_job()
    assert "uv tool uninstall blixard" in newcomer.run("blixard uninstall --dry-run 2>&1")
    assert shutil.which("cargo", path=newcomer.environment["PATH"]) is None
    assert newcomer.run("blixard cluster setup") == "the replicated store is installed\n"
    assert newcomer.run("blixard cluster setup") == "the replicated store is already installed\n"
    made = newcomer.run("blixard --data-dir node cluster init --address 127.0.0.1 --json")
    assert "join" in made


@pytest.mark.timeout(900)
@pytest.mark.release
def test_pipx_installs_the_command(newcomer: Newcomer) -> None:
    newcomer.run(f"pipx install {only(newcomer.files, 'blixard-*.whl')}")
    newcomer.run_main_job()
    assert "pipx uninstall blixard" in newcomer.run("blixard uninstall --dry-run 2>&1")


@pytest.mark.timeout(900)
@pytest.mark.release
@pytest.mark.parametrize(
    ("command", "venv"),
    [
        pytest.param("python3 -m venv venv && venv/bin/pip install", "venv", id="pip"),
        pytest.param("uv tool install", "tools/blixard", id="uv"),
    ],
)
def test_install_from_git_url(tmp_path, installers, command, venv):
    """This installs the last commit, without the changes in the working tree."""
    newcomer = Newcomer(tmp_path, tmp_path, installers)
    commit = output("git", "rev-parse", "HEAD")
    newcomer.run(f"{command} git+{ROOT.as_uri()}@{commit}")
    newcomer.run_main_job(f"{venv}/bin/")

    # One job uses few of the data files, such as the dashboard's templates and the source of the cluster store.
    package = only(tmp_path / venv, "lib/python*/site-packages/blixard")
    committed = output("git", "ls-tree", "-r", "--name-only", commit, "src/blixard", "native/hiqlite").splitlines()
    assert [name for name in committed if not (package / name.removeprefix("src/blixard/")).exists()] == []
