"""How hard links count toward the size of a tree."""

from blixard.execution.images.store import measure_tree


def test_hard_links(tmp_path):
    cache = tmp_path / "cache"
    cache.mkdir()
    file = cache / "first"
    file.write_bytes(b"x" * 100_000)
    size = measure_tree(cache)
    for name in ("second", "third"):
        (cache / name).hardlink_to(file)
    assert measure_tree(cache) == 3 * size
    assert measure_tree(cache, max_links=2) == 2 * size
    assert measure_tree(cache, shared=False) == size
    (tmp_path / "image").hardlink_to(file)
    assert measure_tree(cache, shared=False) == 0
