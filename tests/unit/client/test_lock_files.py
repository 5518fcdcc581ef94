"""Reading the requirements.txt or uv.lock of an image."""

import hashlib
from pathlib import Path

import msgspec
import pytest

from blixard import Image, InvalidRequest
from blixard.client.dependencies import collection
from blixard.client.dependencies.code import get_project_bundler
from blixard.client.dependencies.requirements import MAX_INCLUDED_FILES
from blixard.client.lock_files import export_image, load_image
from blixard.domain.image import MAX_PACKAGES, parse_requirements
from blixard.domain.values.dependency_files import DependencyFiles
from blixard.execution.images.project_files import write_dependency_files
from tests.seeds import seeded

PROJECT = '[project]\nname = "shop"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = ["blixard", "rich"]\n'
UV_LOCK = f"""version = 1
requires-python = ">=3.11"
[[package]]
name = "shop"
version = "1"
source = {{ editable = "." }}
dependencies = [{{ name = "blixard" }}, {{ name = "rich" }}]
[[package]]
name = "blixard"
version = "1"
source = {{ editable = "../blixard" }}
dependencies = [{{ name = "uvicorn" }}]
[[package]]
name = "uvicorn"
version = "1"
source = {{ registry = "https://other.example/simple" }}
[[package]]
name = "rich"
version = "2"
source = {{ registry = "https://index.example/simple/" }}
wheels = [{{ url = "https://index.example/rich-2-py3-none-any.whl", hash = "sha256:{"a" * 64}" }}]
"""


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pyproject.toml").write_text(PROJECT)


def test_includes_are_inlined_and_the_index_is_moved_to_the_image():
    Path("more").mkdir()
    Path("more/base.txt").write_text("-r ../requirements.txt\nrich==2\nattrs\n", encoding="utf-16")
    Path("requirements.txt").write_text("-i https://index.example/simple\n-r more/base.txt\nrich==2  # hunter2\n")

    image, lock = load_image(Image(lock="requirements.txt"))

    assert lock == b"rich==2\nattrs\n"
    assert image == Image(lock=hashlib.sha256(lock).hexdigest(), index="https://index.example/simple")
    assert load_image(image) == (image, None)


def test_a_uv_lock_is_exported_without_the_project_and_blixard():
    Path("uv.lock").write_text(UV_LOCK)

    image, lock = export_image(Image(lock=Path("uv.lock")))

    assert lock.decode() == f"rich==2 --hash=sha256:{'a' * 64}\n"
    assert (image.python, image.index) == (">=3.11", "https://index.example/simple")
    image, _ = export_image(Image(lock="uv.lock", base="python:3.13", index="https://mirror.example"))
    assert (image.python, image.index) == (None, "https://mirror.example")


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("requirements.txt", "# comment\n\n-i https://a.example\na=>1\n", "requirements.txt: line 4: 'a=>1'"),
        ("requirements.txt", "--extra-index-url https://a:hunter2@a.example", "line 1"),
        ("requirements.txt", "--index-url https://a:hunter2@a.example", "contains a password"),
        ("requirements.txt", "-i https://a.example\n-i https://b.example", "multiple package indexes"),
        ("requirements.txt", "-r https://a:hunter2@a.example/more.txt", "only local files"),
        ("requirements.txt", "-r missing.txt", "missing.txt: No such file"),
        ("requirements.txt", "-r a\0b", "null"),
        ("requirements.txt", "\udcff", "not UTF-8"),
        ("poetry.lock", "", "not supported"),
        ("uv.lock", "<<<<<<< HEAD", "not valid TOML"),
        ("requirements.txt", "-i https://hunter2@a.example", "contains a token"),
        ("requirements.txt", "-f https://a.example/${hunter2}", "variables"),
        ("requirements.txt", "--require-hashes\nrich==2", "has no hash"),
        ("requirements.txt", "--no-such-option", "not an option"),
        ("requirements.txt", "--pre", "does not apply --pre"),
        ("pyproject.toml", f'{PROJECT}[[tool.uv.index]]\nurl = "https://hunter2@a.example"', "password"),
        ("pyproject.toml", "project = 1", "is invalid"),
    ],
    ids=lambda value: ascii(value[:20]),
)
def test_a_bad_file_is_rejected_without_repeating_a_password(name, content, message):
    Path(name).write_text(content, errors="surrogateescape")

    with pytest.raises(InvalidRequest, match=message) as raised:
        load_image(Image(lock=name))
    assert "hunter2" not in f"{raised.value} {raised.value.hint}"


@pytest.mark.parametrize(("files", "packages"), [(MAX_INCLUDED_FILES + 1, 0), (2, MAX_PACKAGES // 2 + 1)])
def test_the_limits_apply_to_all_files_together(files, packages):
    for number in range(files):
        lines = [f"-r {(number + 1) % files}.txt", *(f"p{number}-{index}" for index in range(packages))]
        Path(f"{number}.txt").write_text("\n".join(lines))

    with pytest.raises(InvalidRequest, match="more than"):
        load_image(Image(lock="0.txt"))


def test_any_file_is_rejected_or_gives_a_lock_that_the_worker_accepts():
    chance = seeded()
    words = [
        "-r",
        "-i",
        *("-c", "-e", "@", "'", "[x]"),
        "--hash=sha256:ab",
        "a.txt",
        "rich",
        "==1",
        "\\",
        "#",
        "\n",
        "\n",
        " ",
        "https://a.example",
        ".",
    ]
    Path("a.txt").write_text("rich")
    for name in map("{}.txt".format, range(300)):
        Path(name).write_text("".join(chance.choices(words, k=chance.randrange(8))))
        try:
            image, lock = load_image(Image(lock=name))
        except InvalidRequest:
            continue
        if image.requirements:
            write_dependency_files(msgspec.json.decode(lock, type=DependencyFiles), Path("out"))
        else:
            assert len(parse_requirements(lock.decode())) == lock.count(b"\n")


def read(name, **fields):
    image, blob = load_image(Image(lock=name, **fields))
    return image, msgspec.json.decode(blob, type=DependencyFiles)


@pytest.mark.parametrize(
    ("name", "content", "hint"),
    [
        ("poetry.lock", "", "poetry export"),
        ("pyproject.toml", "[tool.poetry.dependencies]\nrich = '*'", "poetry export"),
        ("pyproject.toml", f"{PROJECT}[[tool.pdm.source]]\nname = 'private'", "pdm export"),
        ("Pipfile.lock", "", "pipenv requirements"),
        ("environment.yml", "", "pip list"),
        ("Dockerfile", "FROM a", "--base"),
        ("r.txt", "a @ git+ssh://git@a.example/a.git", "git+https"),
        ("r.txt", "a @ file:///croot/a", "pip list --format=freeze"),
        ("r.txt", "-e git+https://a.example/a#egg=a", "remove -e"),
    ],
)
def test_hints(name, content, hint):
    Path(name).write_text(content)
    with pytest.raises(InvalidRequest) as raised:
        read(name)
    assert hint in raised.value.hint


@pytest.mark.parametrize("tool", ["poetry", "pdm"])
def test_a_lock_of_another_tool_needs_a_replacement(tool):
    for name, text in {"pyproject.toml": PROJECT, f"{tool}.lock": "", "r.txt": "rich==2"}.items():
        Path(name).write_text(text)
    with pytest.raises(InvalidRequest, match=f"{tool}.lock") as raised:
        read("pyproject.toml")
    assert f"{tool} export" in raised.value.hint
    # `retry --new-code` bundles the code of a stored job, and a stored workflow loads its children's images.
    get_project_bundler(Image(lock="pyproject.toml"))
    load_image(Image(lock="pyproject.toml"), is_old_run=True)

    load_image(Image(lock="r.txt"))
    read("pyproject.toml", requirements=["r.txt"])
    Path("uv.lock").write_text(UV_LOCK)
    assert not read("pyproject.toml")[1].notes


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", ["r.lock", "uv.lock"])
def test_windows_files_give_the_same_image(encoding, name):
    text = '-i https://a.example --trusted-host a.example\n-r "sub/my base.txt"\n-e ./sub  # hunter2\n'
    files = {"r.lock": text, "sub/my base.txt": "rich \\\n ==2", "uv.lock": UV_LOCK, ".python-version": "3.12\n"}
    files |= {"pyproject.toml": PROJECT, "sub/pyproject.toml": PROJECT}
    Path("sub").mkdir()
    for each, content in files.items():
        Path(each).write_text(content)
    expected = read(name)
    for each, content in files.items():
        Path(each).write_text(content.replace("sub/", "sub\\").replace("./sub", ".\\sub"), encoding, newline="\r\n")
    assert read(name) == expected
    assert (expected[1].preferred_python, "hunter2" in repr(expected)) == ("3.12", False)


def test_hosts_are_requested():
    Path("r.txt").write_text("--extra-index-url http://a.example\ngit+https://b.example/b#egg=b")
    Path("uv.lock").write_text(UV_LOCK)
    assert read("r.txt")[0].hosts == ("a.example:80", "b.example:443")
    assert read("uv.lock")[0].hosts == ("index.example:443", "other.example:443")
    assert read("uv.lock", index="https://mirror.example")[0].hosts == ()


@pytest.mark.parametrize(
    "lock",
    [
        "version = 1",
        UV_LOCK.replace('"blixard"', '"sibling"'),
        UV_LOCK.replace("https://index.example/simple/", "wheels"),
    ],
    ids=["invalid", "path", "flat"],
)
def test_no_export_loses_a_source(lock):
    Path("uv.lock").write_text(lock)
    assert export_image(Image(lock="uv.lock")) is None


def test_a_whole_project_is_limited_and_has_no_hidden_files(monkeypatch):
    Path("pyproject.toml").write_text('[project]\nname = "a"\ndynamic = ["dependencies"]')
    for name in ("a.py", ".env"):
        Path(name).touch()
    assert list(read("pyproject.toml")[1].contents) == ["a.py"]
    monkeypatch.setattr(collection, "_MAX_CONTENT_BYTES", 1)
    Path("a.py").write_text("pass")
    with pytest.raises(InvalidRequest, match="exceed"):
        read("pyproject.toml")


def test_setup_py_selects_its_project():
    Path("my #1").mkdir()
    for name in ("setup.py", "setup.cfg"):
        Path("my #1", name).write_text("[invalid as a requirement]")
    assert b"setup.cfg" in load_image(Image(lock="my #1/setup.py"))[1]


def test_namespace_package_in_two_projects():
    for name in ("one", "two"):
        Path(name, "acme").mkdir(parents=True)
        Path(name, "acme", f"{name}.py").touch()
        Path(name, "pyproject.toml").write_text(PROJECT.replace("shop", f"acme-{name}"))
    Path("r.txt").write_text("-e ./one\n-e ./two\n")
    Path("job.py").write_text("import acme.one\nfrom acme import two\n")
    bundle = get_project_bundler(Image(lock="r.txt")).bundle_script("job.py").bundle
    assert {Path(name).name for name in bundle.files} == {"job.py", "one.py", "two.py"}
    assert get_project_bundler(Image(lock="r.txt")).bundle_command().files == ("acme/one.py", "acme/two.py")


@pytest.mark.parametrize(
    ("table", "without", "selected"),
    [
        ("optional-dependencies.my-gpu", {}, {"extras": ["My_GPU"]}),
        ("dev-dependencies.docs", {}, {"groups": ["docs"]}),
        ("dev-dependencies.dev", {"dev": False}, {}),
    ],
)
def test_only_selected_packages_request_hosts(table, without, selected):
    edges = f'{table} = [{{ name = "blixard" }}]\ndependencies = ['
    Path("uv.lock").write_text(UV_LOCK.replace('dependencies = [{ name = "blixard" }, ', edges))
    Path("uv.toml").write_text('[[index]]\nurl = "https://unused.example"')
    assert read("uv.lock", **without)[0].hosts == ("index.example:443",)
    assert read("uv.lock", **selected)[0].hosts == ("index.example:443", "other.example:443")


def test_a_mistyped_manifest_is_missing():
    with pytest.raises(InvalidRequest, match="No such file"):
        read("pyprojet.toml")


def test_a_dynamic_version_is_not_that_of_a_published_release():
    Path("pyproject.toml").write_text('[project]\nname = "pytest"\ndynamic = ["version"]')
    assert read("pyproject.toml")[1].tables["pyproject.toml"]["project"]["version"] == "0"
    (installed := Path(".venv/lib/python3.11/site-packages/pytest-99.dist-info")).mkdir(parents=True)
    for name, text in {"METADATA": "Version: 99", "INSTALLER": "uv", "direct_url.json": "{}"}.items():
        (installed / name).write_text(text)
    assert read("pyproject.toml", dev=False)[1].tables["pyproject.toml"]["project"]["version"] == "99"


@pytest.mark.parametrize(("locked", "expected"), [("six", ["six"]), ("shop", ["shop[old]; os_name == 'posix'"])])
def test_own_extras_are_expanded_as_in_the_lock(locked, expected):
    extras = """old = ["six"]\nall = ["shop[old]; os_name == 'posix'"]"""
    project = f'[project]\nname = "shop"\ndynamic = ["version"]\n[project.optional-dependencies]\n{extras}'
    Path("pyproject.toml").write_text(project)
    package = f'name = "shop"\nsource = {{ editable = "." }}\nmetadata.requires-dist = [{{ name = "{locked}" }}]'
    Path("uv.lock").write_text(f"version = 1\n[[package]]\n{package}")
    assert read("pyproject.toml")[1].tables["pyproject.toml"]["project"]["optional-dependencies"]["all"] == expected
