"""The translation of template steps. Scripts that touch only a temporary directory run on the host."""

import io
import subprocess
import tarfile

import pytest

from blixard import Image
from blixard.errors import InvalidRequest
from blixard.server.e2b.template_context import TemplateContext
from blixard.server.e2b.template_scripts import make_copy_script
from blixard.server.e2b.template_steps import StepTranslator, TemplateStep
from blixard.server.e2b.template_tags import to_image_name

BASE = Image(base="debian")


def translate(*steps, parent=BASE):
    return StepTranslator(parent, {}).translate([TemplateStep(step[0], step[1:]) for step in steps], skips_cache=False)


@pytest.mark.parametrize(
    ("source", "target", "names", "expected"),
    [
        ("src/*", "app", "src/a src/b", "app/a app/b"),
        ("src/*", "app", "src/a", "app/a"),
        ("src/**/*.py", "app", "src/a.py src/b/c.py", "app/a.py app/b/c.py"),
        ("a*.txt", "app", "a1.txt a2.txt", "app/a1.txt app/a2.txt"),
        ("lib/*.jar", "app.jar", "lib/a-1.jar", "app.jar"),
        ("src", "app", "src/a", "app/a"),
        ("a", "app/", "a", "app/a"),
        ("a", "app/b", "a", "app/b"),
    ],
)
def test_copy(tmp_path, source, target, names, expected):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w") as archive:
        for name in names.split():
            archive.addfile(tarfile.TarInfo(name))
    subprocess.run(["sh", "-c", make_copy_script(data.getvalue(), source, target, "")], cwd=tmp_path, check=True)
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()) == expected.split()


@pytest.mark.parametrize(
    ("first", "second", "kept"),
    [("a==1.0", "A==2.0", "a"), ("a[x]<2", "a>2", "a[x]"), ("a==1.0", "a", "a==1.0"), ("a==1.0", "a>=1", "a==1.0")],
)
def test_later_installation_wins(first, second, kept):
    assert translate(("RUN", f"pip install '{first}'"), ("RUN", f"pip install '{second}'")).packages == (kept, second)


@pytest.mark.parametrize(
    ("directory", "mount"),
    [("/usr/src/app/", "/usr/src/app"), ("/workspace/a", "/workspace"), ("a", None), ("/", None), ("/usr/bin", None)],
)
def test_writable_directory(directory, mount):
    assert TemplateContext.of(translate(("WORKDIR", directory))).work_mount == mount


def test_template_of_release_0_3_has_the_default_context():
    old = Image(
        base="debian", commands=["mkdir -p /app", "mkdir -p /home/user /var/lib && mv /home/user /var/lib/e2b-home"]
    )
    assert TemplateContext.of(old) == TemplateContext()
    assert translate(parent=old).commands[1:-1] == ("mkdir -p /app",)


def test_steps_can_still_create_their_own_users():
    parent = translate(("RUN", "true"))
    assert "user:x:1000" in parent.commands[0]
    assert "user:x:" not in "".join(translate(("RUN", "useradd -m user"), parent=parent).commands)
    assert "user:x:900" in translate(("RUN", "useradd -u 1000 app")).commands[0]


def test_names():
    assert [to_image_name(name) for name in ("a", "a:default", "a:V1")] == ["a", "a", "a.tag.v1"]
    for name in ("a:", ":v1", "a:b:c"):
        with pytest.raises(InvalidRequest):
            to_image_name(name)
    with pytest.raises(InvalidRequest):
        translate(("USER", "a;b"))
