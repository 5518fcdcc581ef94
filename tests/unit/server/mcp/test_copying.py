"""What copy_in keeps, and what copy_out writes, leaves and refuses."""

import errno
import os
import shutil
import tempfile
from types import SimpleNamespace

import pytest

from blixard.errors import Conflict, Forbidden, InvalidRequest, LimitExceeded
from blixard.server.mcp import sandbox_files
from blixard.server.mcp.copying import copy_out, host_files, record
from blixard.server.mcp.copying.copy_in import copy_in
from blixard.server.mcp.copying.exclusion import is_excluded
from blixard.server.mcp.copying.private_files import PrivateFiles
from blixard.server.mcp.copying.record_store import RecordStore
from blixard.system.platforms import IS_LINUX
from tests.support.host import run_as_ordinary_user
from tests.unit.server.mcp.local_sandbox import Project, put, read_tree


@pytest.fixture
def project(tmp_path):
    made = Project(tmp_path)
    put(made.host / "a", "old")
    put(made.host / "b", "old")
    return made


def mode(path):
    return path.stat().st_mode & 0o7777


def test_copy_in_keeps_modes_links_and_empty_directories(project):
    odd = "-it's $(a) \n*"
    put(project.host / odd, "")
    put(project.host / ".venv/large", "")
    (project.host / odd).chmod(0o4750)
    (project.host / "empty").mkdir(0o700)
    for name, text in (("relative", f"./{odd}"), ("absolute", project.host / "a"), ("outside", "../data")):
        (project.host / name).symlink_to(text)
    report = project.copy_in(exclude=[".venv"])
    assert (mode(project.box / odd), mode(project.box / "empty")) == (0o750, 0o700)
    assert [str((project.box / name).readlink()) for name in ("relative", "absolute")] == [odd, "a"]
    assert not {"outside", ".venv"} & {path.name for path in project.box.iterdir()}
    assert report.splitlines()[1:] == ["Excluded: .venv", "Skipped links that leave the directory: outside"]


def test_a_private_directory_can_be_shared_by_name(tmp_path):
    private = PrivateFiles([str(tmp_path / "data")], [tmp_path, tmp_path / "data/export"])
    names = ("data", "DATA/secret.key", "data/export", "data/export/a", "database")
    assert [name for name in names if tmp_path / name in private] == ["data", "DATA/secret.key"]


def test_copy_in_replaces_a_former_link(project):
    (project.host / "link").symlink_to("a")
    project.copy_in()
    (project.host / "link").unlink()
    put(project.host / "link", "own")
    project.copy_in()
    assert read_tree(project.box) == read_tree(project.host)


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [("b", "b a/b x/a/b"), ("b/", "b a/b x/a/b"), ("./b", "b"), ("a/b", "a/b"), ("**/a/b", "a/b x/a/b"), ("", "")],
)
def test_exclusion(pattern, matches):
    assert [path for path in ("b", "a/b", "x/a/b", "bb") if is_excluded(path, [pattern])] == matches.split()


@pytest.mark.parametrize("cached", ["lib/__pycache__/a.pyc", ".pytest_cache/v/nodeids"])
def test_a_conflict_in_a_cache_refuses_nothing(project, cached):
    project.copy_in()
    put(project.host / ".pytest_cache/CACHEDIR.TAG", "")
    put(project.host / cached, "user")
    put(project.box / cached, "agent")
    put(project.box / "a", "new")
    assert f"caches changed on both sides: {cached}" in project.copy_out()
    assert [(project.host / name).read_text() for name in ("a", cached)] == ["new", "user"]


def test_report_names_what_was_written_and_left(project):
    project.copy_in()
    (project.box / "a").rename(project.box / "c")
    (project.box / "link").symlink_to("c")
    (project.box / "outer").symlink_to("/etc/passwd")
    (project.box / "empty").mkdir()
    put(project.host / "b", "user")
    assert project.copy_out().splitlines()[1:] == [
        "Wrote: c, link, empty/",
        "Left alone, because they changed only on the user's machine: b",
        "Skipped links that leave the directory: outer",
        "Removed in the sandbox, but only the user can delete them: a",
    ]
    assert read_tree(project.host) == {"a": "old", "b": "user", "c": "old", "link": "old"}
    assert project.copy_out().startswith("No file")


@pytest.mark.parametrize(("source", "name"), [("app", ""), ("app/a", ""), ("app/a", "b")])
def test_a_version_that_the_sandbox_has_not_seen_is_never_replaced(project, source, name):
    put(project.box / "a", "agent")
    put(project.box / "new", "agent")
    with pytest.raises(Conflict, match="has not seen: a") as caught:
        project.copy_out(source, name)
    assert "copy_in the user's file" in caught.value.hint
    assert read_tree(project.host) == {"a": "old", "b": "old"}
    project.copy_in(name or "a", "app/a")
    put(project.box / "a", "merged")
    project.copy_out(source, name)
    assert read_tree(project.host)[name or "a"] == "merged"


def test_new_and_changed_modes_leave(project):
    put(project.host / "keys/old", "")
    project.copy_in()
    (project.host / "b").chmod(0o664)
    put(project.box / "frozen/file", "")
    wanted = {"a": 0o600, "keys": 0o700, "frozen/file": 0o440, "frozen": 0o550}
    for name, bits in wanted.items():
        (project.box / name).chmod(bits)
    project.copy_out()
    assert {name: mode(project.host / name) for name in (*wanted, "b")} == wanted | {"b": 0o664}
    assert project.copy_out().startswith("No file")


def test_links_are_merged_like_files(project):
    for name in ("mine", "yours", "both"):
        (project.host / name).symlink_to("a")
    project.copy_in()
    for root, name, text in ((project.box, "mine", "b"), (project.host, "yours", "b")):
        (root / name).unlink()
        (root / name).symlink_to(text)
    project.copy_out()
    assert [str((project.host / name).readlink()) for name in ("mine", "yours", "both")] == ["b", "b", "a"]
    for root, text in ((project.box, "b"), (project.host, "mine")):
        (root / "both").unlink()
        (root / "both").symlink_to(text)
    with pytest.raises(Conflict, match=r"both sides.*: both"):
        project.copy_out()


def test_a_link_replaces_no_file_and_is_no_part_of_a_new_git(project):
    project.copy_in()
    (project.box / ".git").symlink_to(".")
    assert "run a hook: .git" in project.copy_out()
    (project.box / "a").unlink()
    (project.box / "a").symlink_to("b")
    with pytest.raises(Conflict, match="in the way: a"):
        project.copy_out()
    assert sorted(path.name for path in project.host.iterdir() if not path.is_symlink()) == ["a", "b"]


def test_an_excluded_file_is_not_overwritten(project):
    project.copy_in(exclude=["b"])
    put(project.box / "a", "agent")
    put(project.box / "b", "agent")
    with pytest.raises(Conflict, match=r"both sides.*: b"):
        project.copy_out()
    project.copy_out(exclude=["b"])
    assert read_tree(project.host) == {"a": "agent", "b": "old"}


def test_a_moved_copy_keeps_its_record(project):
    project.copy_in()
    put(project.box / "a", "agent")
    put(project.host / "b", "user")
    project.box.rename(project.files.root / "moved")
    project.copy_out("moved")
    assert read_tree(project.host) == {"a": "agent", "b": "user"}


def test_results_replace_each_other(project, monkeypatch):
    monkeypatch.setattr(record, "MAX_COPIES", 2)
    for name in ("one", "two", "three", "one"):
        put(project.box / name, name)
        project.copy_out(f"app/{name}", "plot")
        assert (project.host / "plot").read_text() == name
    with RecordStore(project.data_dir).edit(project.files, []) as stored:
        assert [len(entry.copies) for entry in stored.entries.values()] == [2]


def test_a_deleted_target_is_written_again(project):
    project.copy_in()
    shutil.rmtree(project.host)
    project.copy_out()
    assert read_tree(project.host) == {"a": "old", "b": "old"}


def test_a_rollback_does_not_undo_delivered_work(project):
    project.copy_in()
    project.checkpoint()
    put(project.box / "a", "agent")
    project.copy_out()
    project.roll_back()
    for _ in range(2):
        with pytest.raises(Conflict, match="rollback: a"):
            project.copy_out()


def test_an_edit_during_the_copy_is_kept(project):
    project.copy_in()
    for name in "abc":
        put(project.box / name, "agent")
    read = project.files.read

    def read_and_edit(path):
        if path == "app/c":
            put(project.host / "b", "user")
        return read(path)

    project.files.read = read_and_edit
    with pytest.raises(Conflict, match="both sides"):
        project.copy_out()
    assert read_tree(project.host) == {"a": "old", "b": "user"}


def test_a_mode_opens_no_existing_file_to_others(project):
    (project.host / "a").chmod(0o640)
    (project.host / "b").chmod(0o755)
    project.copy_in()
    put(project.box / "new/.Git/hooks/pre-commit", "")
    for name, bits in (("a", 0o6777), ("b", 0o666), ("new/.Git/hooks/pre-commit", 0o755)):
        (project.box / name).chmod(bits)
    project.copy_out()
    assert (mode(project.host / "a"), mode(project.host / "b")) == (0o750, 0o644)
    assert not mode(project.host / "new/.Git/hooks/pre-commit") & 0o111


@pytest.mark.skipif(not IS_LINUX, reason="other systems refuse the name")
def test_a_name_that_is_not_utf_8_fails_the_copy_unless_it_is_excluded(project):
    for root, copy in ((project.host, project.copy_in), (project.box, project.copy_out)):
        put(root / os.fsdecode(b"odd\xff"), "")
        with pytest.raises(InvalidRequest, match="not UTF-8"):
            copy()
        copy(exclude=["odd*"])


def test_copy_out_keeps_a_sticky_bit_and_a_valid_replacement_character(project):
    project.copy_in()
    put(project.box / "shared/\N{REPLACEMENT CHARACTER}", "new")
    (project.box / "shared").chmod(0o1777)
    project.copy_out()
    assert read_tree(project.host / "shared") == {"\N{REPLACEMENT CHARACTER}": "new"}
    assert mode(project.host / "shared") == 0o1777


@pytest.mark.parametrize(
    "name", [".git/HEAD", ".git/hooks/new", ".GIT/config", "alias/HEAD", "module/.git", "moved/config"]
)
def test_an_existing_git_is_never_written(project, name):
    for existing in (".git/HEAD", "module/.git", "moved/HEAD", "moved/objects/x", "moved/refs/x"):
        put(project.host / existing, "user")
    (project.host / "alias").symlink_to(".git")
    before = read_tree(project.host)
    put(project.box / name, "agent")
    assert "Git's" in project.copy_out()
    with pytest.raises(Forbidden):
        project.copy_out(f"app/{name}", name)
    assert read_tree(project.host) == before


def test_the_target_of_a_linked_git_is_never_written(project):
    put(project.host / "meta/data/HEAD", "user")
    (project.host / ".git").symlink_to("meta/data")
    put(project.box / "meta/data/HEAD", "agent")
    project.copy_out()
    assert (project.host / ".git/HEAD").read_text() == "user"


def test_the_record_is_never_written(project):
    project.data_dir = project.host / "data"
    put(project.box / "data/agent-copies/box_2.json", "{}")
    project.copy_out()
    assert not (project.data_dir / "agent-copies/box_2.json").exists()


@pytest.mark.parametrize("name", ["outside", "b/file", "directory", "pipe"])
def test_an_obstacle_stops_the_whole_copy(project, name):
    (project.host / "outside").symlink_to("../secret")
    (project.host / "directory").mkdir()
    os.mkfifo(project.host / "pipe")
    put(project.box / "a", "agent")
    put(project.box / name, "agent")
    with pytest.raises(Conflict, match="in the way"):
        project.copy_out()
    assert read_tree(project.host) == {"a": "old", "b": "old"}


@pytest.mark.parametrize("name", ["..", "../secret", "/secret", ""])
def test_invalid_names_are_refused(project, name):
    project.box.mkdir()
    project.files.read_directory = lambda _: [SimpleNamespace(name=name, kind="file", data=b"", target=None)]
    with pytest.raises(InvalidRequest, match="invalid name"):
        project.copy_out()


def test_the_record_is_limited(project, monkeypatch):
    monkeypatch.setattr(sandbox_files, "MAX_ENTRIES", 3)
    project.copy_in()
    project.copy_in()
    with pytest.raises(LimitExceeded):
        project.copy_out("app/a", "c")


def test_unused_records_expire(project):
    store = RecordStore(project.data_dir)
    for name in ("box_used", "box_gone"):
        put(store.directory / f"{name}.json", "{}")
        os.utime(store.directory / f"{name}.json", (0, 0))
    store.touch("box_used")
    project.copy_in()
    assert {path.stem for path in store.directory.iterdir()} == {"box_1", "box_used"}


def test_a_damaged_record_is_not_ignored(project):
    project.copy_in()
    put(project.data_dir / "agent-copies/box_1.json", "{")
    with pytest.raises(Conflict, match="damaged"):
        project.copy_out()


def test_copies_work_without_data_and_temporary_directories(project, monkeypatch):
    project.data_dir.touch()
    monkeypatch.setattr(tempfile, "tempdir", str(project.data_dir))
    store = RecordStore(project.data_dir)
    assert "only for this session" in copy_in(project.files, store, project.host, "app")
    put(project.box / "a", "agent")
    with pytest.raises(Conflict, match="has not seen"):
        project.copy_out()
    copy_out.copy_out(project.files, store, "app", project.host)
    assert read_tree(project.host) == {"a": "agent", "b": "old"}


def test_read_only_directories(project, request):
    if os.geteuid() == 0:
        run_as_ordinary_user(request.node.nodeid)
        return
    project.copy_in()
    put(project.box / "a", "agent")
    put(project.host / "b", "user")
    for directory in (project.host, project.data_dir / "agent-copies"):
        directory.chmod(0o500)
    assert "only for this session" in project.copy_out()
    assert read_tree(project.host) == {"a": "agent", "b": "user"}


@pytest.mark.parametrize("text", ["", "x", "longer"])
def test_hard_links_are_kept(project, text):
    project.copy_in()
    (project.root / "link").hardlink_to(project.host / "a")
    put(project.box / "a", text)
    project.copy_out()
    assert (project.root / "link").read_text() == text


@pytest.mark.parametrize("name", ["a", "new"])
def test_a_full_disk_leaves_no_partial_file(project, monkeypatch, name):
    def write_one_byte(file, data):
        file.write(data[:1])
        raise OSError(errno.ENOSPC, "full")

    project.copy_in()
    put(project.box / name, "agent")
    monkeypatch.setattr(host_files, "write_all", write_one_byte)
    with pytest.raises(Conflict, match="full"):
        project.copy_out()
    assert read_tree(project.host) == {"a": "old", "b": "old"}


@pytest.mark.parametrize("name", ["app/a", "app"] if IS_LINUX else ["app/a"])
def test_a_link_that_appears_after_the_check_is_not_followed(project, monkeypatch, name):
    def link_and_write(*arguments, **options):
        (project.root / name).rename(project.root / "outside")
        (project.root / name).symlink_to(project.root / "outside")
        return host_files.write_file(*arguments, **options)

    project.copy_in()
    put(project.box / "a", "agent")
    monkeypatch.setattr(copy_out, "write_file", link_and_write)
    with pytest.raises(Conflict, match="stopped"):
        project.copy_out()
    assert (project.host / "a").read_text() == "old"
