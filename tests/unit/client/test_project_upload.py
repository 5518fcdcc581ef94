"""Commands, scripts and functions get the whole packages of their local projects."""

import subprocess
from pathlib import Path

import pytest

from blixard.client.dependencies import notices
from blixard.client.dependencies.code import get_project_bundler
from blixard.client.dependencies.scan import scan_files
from blixard.domain.image import Image
from blixard.domain.payload import ELSEWHERE
from blixard.domain.rules.limits import MAX_BUNDLE_BYTES
from blixard.errors import InvalidRequest
from blixard.execution.bundling.archive import pack
from blixard.execution.bundling.bundler import Bundler
from blixard.execution.bundling.declared_files import read_included

VIRTUAL = '[project]\nname = "own-shop"\nversion = "1"\n'
INSTALLED = f'{VIRTUAL}[build-system]\nrequires = ["uv_build"]\n'
PACKAGE = {"own_shop/__init__.py", "own_shop/flow.py", "own_shop/sql/a.sql"}


def write(name, text=""):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    write("pyproject.toml", INSTALLED)
    write("job.py", "import own_shop")
    for name in (*PACKAGE, "own_shop/.env", "../tests/__init__.py", "../notes.txt"):
        write(f"src/{name}", "def run(): ...")


def get_bundler():
    return get_project_bundler(Image(lock="pyproject.toml"))


def bundle_job():
    return get_bundler().bundle_script("job.py").bundle


def list_uploaded():
    return {name.removeprefix(f"{ELSEWHERE}/") for name in bundle_job().files} - {"job.py"}


def test_all_job_types_get_the_package():
    write("job.py", "")
    assert list_uploaded() == PACKAGE
    assert set(get_bundler().bundle_command().files) == PACKAGE
    assert set(get_bundler().bundle_reference("src/own_shop/flow.py:run").bundle.files) == PACKAGE


def test_script_inside_the_package():
    assert "sql/a.sql" in get_bundler().bundle_script("src/own_shop/flow.py").bundle.files


def test_project_without_a_build_system():
    write("pyproject.toml", VIRTUAL)
    Path("src/own_shop").rename("own_shop")
    write("unused/__init__.py")
    assert list_uploaded() == PACKAGE


@pytest.mark.parametrize(
    "setting",
    [
        'uv.build-backend.module-root = "backend"',
        'hatch.build.targets.wheel.packages = ["backend/own_shop"]',
        'setuptools.package-dir."" = "backend"',
    ],
)
def test_declared_root(setting):
    Path("src").rename("backend")
    write("pyproject.toml", f"{INSTALLED}[tool]\n{setting}")
    assert list_uploaded() == PACKAGE


@pytest.mark.parametrize("pattern", ["*.sql", "sql/", "./src/own_shop/sql", "src/own_shop/sql/**/*.sql"])
def test_exclude(pattern):
    write("pyproject.toml", f'{INSTALLED}[tool.blixard]\nexclude = ["{pattern}", "__init__.py"]')
    assert list_uploaded() == PACKAGE - {"own_shop/sql/a.sql"}


@pytest.mark.parametrize("pattern", [".data", "src/own_shop/.d*"])
def test_include_hidden(pattern):
    write("src/own_shop/.data/table")
    write("src/own_shop/.data/.env")
    assert list_uploaded() == PACKAGE
    assert "not uploaded: src/own_shop/.data;" in notices.describe_upload(bundle_job().project)
    assert notices.describe_upload(bundle_job().project) is None
    write("pyproject.toml", f'{INSTALLED}[tool.blixard]\ninclude-hidden = ["{pattern}"]')
    assert list_uploaded() == PACKAGE | {"own_shop/.data/table"}
    assert "its code: src/own_shop/.data/table;" in notices.describe_upload(bundle_job().project)


def test_invalid_exclude():
    write("pyproject.toml", f'{INSTALLED}[tool.blixard]\nexclude = "*.sql"')
    with pytest.raises(InvalidRequest, match="list of strings"):
        bundle_job()


@pytest.mark.parametrize("key", ["exlude", "include_hidden", "exclude-files", "include"])
def test_misspelled_key(key):
    write("pyproject.toml", f'{INSTALLED}[tool.blixard]\n{key} = ["*.sql"]')
    with pytest.raises(InvalidRequest, match=f"unknown key tool.blixard.{key}"):
        bundle_job()


def test_edited_data_is_bundled_again():
    first = bundle_job()
    assert bundle_job() is first
    write("src/own_shop/sql/a.sql", "select 1")
    assert bundle_job().digest != first.digest


def test_too_large_a_package_is_left_out():
    write("src/own_shop/model.bin", "x" * MAX_BUNDLE_BYTES)
    assert bundle_job().digest == Bundler([Path("src").resolve()]).bundle_script("job.py").bundle.digest
    assert "Largest: own_shop/model.bin" in notices.describe_upload(bundle_job().project)
    assert get_bundler().bundle_command().files == ()


def test_too_many_files_are_left_out(monkeypatch):
    monkeypatch.setattr("blixard.execution.bundling.bundler.MAX_BUNDLE_FILES", 1)
    assert list_uploaded() == {"own_shop/__init__.py"}


def test_data_files_are_reported_once(monkeypatch):
    monkeypatch.setattr(notices, "MAX_REMEMBERED_FILES", 1)
    assert ": src/own_shop/sql/a.sql;" in notices.describe_upload(bundle_job().project)
    assert notices.describe_upload(bundle_job().project) is None
    write("src/own_shop/VERSION")
    assert ": src/own_shop/VERSION;" in notices.describe_upload(get_bundler().bundle_command().project)
    assert len(Path(".cache/blixard/reported-uploads").read_text().split()) == 1


@pytest.mark.parametrize(
    ("value", "expected"),
    [("FILES", {Path("sql")}), ("[Path(__file__).parent / 'a']", {Path("/code/a")}), ("['sql', find()]", None)],
)
def test_declared_include(value, expected):
    source = f"FILES = ['sql']\n@app.job(include={value})\ndef run(): ..."
    assert read_included(pack({"flow.py": source.encode()}), Path("/code"), "flow:run") == expected


@pytest.mark.parametrize("rules", [".gitignore", "src/own_shop/sql/.gitignore"])
@pytest.mark.parametrize("has_git", [True, False])
def test_git_cannot_answer(rules, has_git, monkeypatch):
    write(".git", "damaged")
    write(rules, "a.sql")
    if not has_git:
        monkeypatch.setenv("PATH", "missing")
    assert list_uploaded() == {"own_shop/__init__.py"}
    assert f"{rules} ignores; make `git status` work" in notices.describe_upload(bundle_job().project)
    with pytest.raises(InvalidRequest, match=r"a\.sql would be uploaded"):
        get_bundler().bundle_command()
    write("pyproject.toml", f'{VIRTUAL}dynamic = ["dependencies"]')
    with pytest.raises(InvalidRequest, match=r"a\.sql would be uploaded"):
        scan_files(Image(lock="pyproject.toml"))


@pytest.mark.parametrize("pattern", ["*.sq[l]", "sql/", "/src/own_shop/sql", "**/sql/*", "src/**/own_shop/**/a.sql  "])
def test_a_match_is_refused_without_git(pattern):
    write(".git", "damaged")
    write(".gitignore", f"# Private\r\n{pattern}\r\n")
    with pytest.raises(InvalidRequest, match=r"a\.sql would be uploaded"):
        get_bundler().bundle_command()


def test_a_source_archive_needs_no_git(monkeypatch):
    write(".git", "damaged")
    write(".gitignore", "archive/\n/archive/*.log\n")
    write("archive/.gitignore", "#a.sql\n\n!flow.py\n/sql\nbuild/\n*.py[cod]\n.env\n*.egg-info/\n_version.py\n")
    monkeypatch.chdir("archive")
    write("pyproject.toml", INSTALLED)
    for name in (*PACKAGE, "own_shop/.env", "own_shop/_version.py", "own_shop/__pycache__/a.pyc"):
        write(f"src/{name}")
    write("settings.pyc")
    assert set(get_bundler().bundle_command().files) == {*PACKAGE, "own_shop/_version.py"}
    Path("settings.pyc").unlink()
    write("own_shop.egg-info/PKG-INFO")
    write("pyproject.toml", f'{VIRTUAL}dynamic = ["dependencies"]')
    assert "no static dependencies" in str(scan_files(Image(lock="pyproject.toml")).found.files.notes)


def ignore(patterns, directory="."):
    write(f"{directory}/.gitignore", patterns)
    subprocess.run(["git", "init", "-q", directory], check=True)


def link(name, target):
    write(f"src/{target}", "secret = 1")
    Path("src/own_shop", name).symlink_to(f"../{target}")


@pytest.mark.integration
@pytest.mark.parametrize("target", [".env", ".keys/a", "a.key", "keys/a", "a.csv", "dumps/a", "nested/token"])
def test_link_to_a_private_file(target):
    write("pyproject.toml", f'{INSTALLED}[tool.blixard]\nexclude = ["*.csv", "dumps"]')
    ignore("*.key\nkeys/")
    ignore("token", "src/nested")
    link("settings", target)
    Path("src/own_shop/indirect").symlink_to("settings")
    assert list_uploaded() == set(get_bundler().bundle_command().files) == PACKAGE
    assert "not uploaded: src/own_shop/indirect, src/own_shop/settings;" in notices.describe_upload(
        bundle_job().project
    )
    write("job.py", "")
    included = get_bundler().bundle_script("job.py", include=["src/own_shop/settings"]).bundle
    assert f"{ELSEWHERE}/own_shop/settings" in included.files
    assert [path.name for path in included.project.links] == ["indirect"]


def test_permitted_links():
    write("pyproject.toml", f'{INSTALLED}[tool.blixard]\ninclude-hidden = [".schema"]')
    links = {"schema": ".schema", ".schema": ".other", "local.py": ".local.py", "notes": "notes.txt"}
    for name, target in links.items():
        link(name, target)
    link("settings.py", ".settings.py")
    write("src/own_shop/flow.py", "from . import local\nfrom django.conf import settings")
    Path("src/own_shop").rename("own_shop")
    for target in Path("src").iterdir():
        target.rename(target.name)
    expected = PACKAGE | {f"own_shop/{name}" for name in links}
    assert list_uploaded() == set(get_bundler().bundle_command().files) == expected


@pytest.mark.integration
def test_only_generated_version_files_are_exempt():
    write("pyproject.toml", f'{INSTALLED}[tool.setuptools_scm]\nversion_file = "src/own_shop/gitversion.py"')
    ignore("*version.py")
    generated = {f"own_shop/{prefix}version.py" for prefix in ("", "_", "_scm_", "git")}
    for name in (*generated, "own_shop/conversion.py"):
        write(f"src/{name}", "__version__ = '1'")
    write("src/own_shop/draft_version.py")
    assert list_uploaded() == PACKAGE | generated
    write("job.py", "import own_shop.conversion")
    assert list_uploaded() == PACKAGE | generated | {"own_shop/conversion.py"}


def test_built_project_omits_private_links():
    write("pyproject.toml", f'{VIRTUAL}dynamic = ["dependencies"]')
    link("settings", "../.env")
    contents = scan_files(Image(lock="pyproject.toml")).found.files.contents
    assert "src/own_shop/flow.py" in contents
    assert "src/own_shop/settings" not in contents
    assert "not uploaded: src/own_shop/settings;" in notices.describe_upload(bundle_job().project)


def test_ignored_files_of_a_package_are_named_once():
    subprocess.run(["git", "init", "-q"], check=True)
    write(".gitignore", "*.mo\n*.pyc\n")
    for name in ("src/own_shop/sql/de.mo", "src/own_shop/old.pyc", "src/other.mo"):
        write(name)
    assert "if included: src/own_shop/sql/de.mo; add" in notices.describe_upload(bundle_job().project)
    assert notices.describe_upload(bundle_job().project) is None
