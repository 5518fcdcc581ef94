"""``real_path`` agrees with the standard library."""

import itertools
import os

from blixard.system.real_paths import real_path


def test_paths_resolve_as_with_realpath(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "dir/dir").mkdir(parents=True)
    (tmp_path / "file (deleted)").touch()
    links = {"link": "dir/dir", "dangling": "link/missing", "absolute": tmp_path}
    for name, target in links.items():
        (tmp_path / name).symlink_to(target)
    for parts in itertools.product([*links, "dir", "file (deleted)", "missing", "..", ".", ""], repeat=3):
        path = "./" + "/".join(parts)
        assert real_path(path) == os.path.realpath(path), path
