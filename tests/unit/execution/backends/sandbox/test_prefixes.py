"""The parts of /usr and of Python environments that sandboxes see."""

from __future__ import annotations

import json
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path

import pytest

from blixard.execution.backends.sandbox import layout, package_records, prefixes
from blixard.execution.backends.sandbox.system_view import SystemView, show_other_python


def create(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()


def relative(root: Path, paths) -> set[str]:
    return {str(Path(path).relative_to(root)) for path in paths if Path(path).is_relative_to(root)}


def test_a_conda_environment_shows_what_its_packages_installed(tmp_path: Path) -> None:
    installed = ("bin/python", "ssl/cacert.pem", "etc/fonts/fonts.conf", "etc/tool/a", "etc/conda/activate.d/gdal.sh")
    own = (".condarc", "pip.conf", "envs/other/bin/x", "pkgs/urls.txt", "etc/tool/b", "etc/odbc.ini", "var/db/x")
    create(tmp_path, *installed, *own, "conda-meta/state", "conda-meta/broken.json")
    (tmp_path / "conda-meta/tool.json").write_text(json.dumps({"files": [*installed, "var/cache/gone"]}))
    parts = prefixes.find_environment_parts(str(tmp_path))
    assert relative(tmp_path, parts) == {"bin", "ssl", "etc/fonts", "etc/tool/a", "conda-meta"}


def test_an_installation_without_records_keeps_its_certificates(tmp_path: Path) -> None:
    create(tmp_path, "bin/python", "ssl/cert.pem", "pip.conf", ".ssh/id", "etc/conda/activate.d/a.sh", "envs/a/bin/b")
    assert relative(tmp_path, prefixes.find_environment_parts(str(tmp_path))) == {"bin", "ssl"}


def test_activation_scripts_and_condas_records_are_empty(tmp_path: Path) -> None:
    prefix = tmp_path / "env"
    emptied = {"bin/activate", "bin/Activate.ps1", "bin/activate~", "bin/activate.fish", "bin/preactivate", "bin/.env"}
    create(prefix, *emptied, "bin/python", "bin/activate-global-python-argcomplete", "conda-meta/state")
    masks = [bind for bind in show_other_python(str(prefix), tmp_path) if bind.is_empty]
    assert relative(prefix, (mask.target for mask in masks)) == {*emptied, "conda-meta"}


def test_a_symlink_in_an_environment_leads_only_to_its_other_parts(tmp_path: Path) -> None:
    create(tmp_path, "env/lib/a", "env/private/key", "home/key", "env/pyvenv.cfg")
    for name, target in {"lib64": "lib", "share": "../home", "include": "private", "man": "lib/gone"}.items():
        (tmp_path / "env" / name).symlink_to(target)
    binds = layout.environment_binds(str(tmp_path / "env"))
    assert relative(tmp_path, (bind.target for bind in binds)) == {"env/lib", "env/lib64", "env/pyvenv.cfg"}


def test_usr_shows_programs_but_no_projects_or_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = ("bin/ls", "share/a", "go/bin/go", "texlive/2026/bin/tex", "tool/tool", "nvm/.git/config", "nvm/v/node")
    others = ("src/app/bin/run", "etc/npmrc", "app/.env", "app/bin/rails", "site/settings.py", "var/lib/db", "key.pem")
    create(tmp_path, *programs, *others, "venv/pyvenv.cfg", "venv/bin/python", "venv/pip.conf")
    (tmp_path / "bin/tool").symlink_to("../tool/tool")
    (tmp_path / "bin/node").symlink_to("../nvm/v/node")
    monkeypatch.setattr(prefixes, "_COMMANDS", str(tmp_path / "bin"))
    parts = relative(tmp_path, prefixes.find_system_parts(str(tmp_path)))
    assert parts == {"bin", "share", "go", "texlive", "tool", "nvm/v", "venv/bin", "venv/pyvenv.cfg"}


def test_sandboxes_get_only_those_parts_of_usr() -> None:
    targets = [bind.target for bind in layout.system_binds()]
    assert "/usr/bin" in targets
    assert not any(layout.is_subpath(path, each) for path in ("/usr/src", "/usr/local/etc") for each in targets)
    assert layout.is_system_path("/usr/bin/env")
    assert not layout.is_system_path("/usr/src/app")


def test_an_environment_inside_a_shown_directory_is_covered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create(tmp_path, "usr/lib/app/venv/bin/python", "usr/lib/app/venv/pip.conf")
    prefix = str(tmp_path / "usr/lib/app/venv")
    monkeypatch.setattr(layout, "SYSTEM_PREFIXES", (str(tmp_path / "usr"),))
    monkeypatch.setattr("blixard.execution.backends.sandbox.system_view.PRIVATE", ())
    monkeypatch.setattr(sys, "prefix", prefix)
    [cover] = [bind for bind in SystemView(tmp_path).select(()) if bind.target == prefix]
    assert [path.name for path in Path(cover.source).iterdir()] == ["bin"]


def test_an_editable_install_shows_only_its_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    create(tmp_path, "a/pkg/__init__.py", "a/space/inner/__init__.py", "a/one.py", "a/.env", "a/keys/id", "b/hooked/x")
    record = tmp_path / "site/hooked-1.dist-info"
    record.mkdir(parents=True)
    (tmp_path / "site/a.pth").write_text(f"import os\n{tmp_path}/a\n")
    (record / "direct_url.json").write_text(
        json.dumps({"url": (tmp_path / "b").as_uri(), "dir_info": {"editable": True}})
    )
    (record / "top_level.txt").write_text("hooked\n")
    spec = ModuleSpec("hooked", None)
    spec.submodule_search_locations = [f"{tmp_path}/b/hooked"]
    monkeypatch.setattr("importlib.util.find_spec", {"hooked": spec}.get)
    monkeypatch.syspath_prepend(tmp_path / "a")
    found = package_records.find_editable_code([str(tmp_path / "site")])
    assert relative(tmp_path, found) == {"a/pkg", "a/space", "a/one.py", "b/hooked"}


def test_an_install_of_the_editables_package_shows_only_its_modules(tmp_path: Path) -> None:
    create(tmp_path, "b/pkg/__init__.py", "b/one.py", "b/.env", "other.py", "site/b-1.dist-info/RECORD")
    record = tmp_path / "site/b-1.dist-info"
    origin = {"url": (tmp_path / "b").as_uri(), "dir_info": {"editable": True}}
    (record / "direct_url.json").write_text(json.dumps(origin))
    (record / "RECORD").write_text("_hook.pth,sha256=x,1\n_hook.py,sha256=x,1\nb-1.dist-info/RECORD,,\n")
    modules = {"pkg": "b/pkg/__init__.py", "one": "b/one.py", "other": "other.py"}
    lines = [f"F.map_module({name!r}, '{tmp_path}/{path}')" for name, path in modules.items()]
    (tmp_path / "site/_hook.py").write_text("\n".join(lines))
    assert relative(tmp_path, package_records.find_editable_code([str(tmp_path / "site")])) == {"b/pkg", "b/one.py"}
