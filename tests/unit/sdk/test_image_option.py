"""The option ``image`` of a function."""

import os
from pathlib import Path

import msgspec
import pytest

import blixard
from blixard.client.async_client import AsyncClient
from blixard.domain.outcome import AttemptTimes
from blixard.domain.rules.ignored_options import find_overridden
from blixard.testing import inline

app = blixard.App("shop")


@app.job(image=blixard.Image(packages=["rich"]))
def double(number):
    return 2 * number


@pytest.mark.parametrize("fields", [{"packages": "pandas"}, {"commands": [["ls", "-l"]]}, {"python": 3.13}])
def test_a_value_of_the_wrong_type_is_rejected(fields):
    with pytest.raises(TypeError, match=next(iter(fields))):
        blixard.Image(**fields)


def test_a_lock_is_read_at_submission_and_again_when_it_changes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    locked, lock = double.options(image=blixard.Image(lock="requirements.txt")), tmp_path / "requirements.txt"
    monkeypatch.chdir("/")
    with inline(app):
        with pytest.raises(blixard.InvalidRequest, match="No such file"):
            locked.submit(1)
        for version in (1, 2):
            lock.write_text(f"rich=={version}\n")
            os.utime(lock, (version, version))
            image = app.client.job(locked.submit(1).id).spec.image
            assert app.client.get_blob(image.lock) == lock.read_bytes()


@pytest.mark.parametrize(
    ("declared", "is_ignored"),
    [("science", False), ({"lock": "/work/uv.lock"}, False), ({"packages": ["rich"]}, True)],
)
def test_a_child_warns_only_about_an_image_that_differs_from_its_parents(declared, is_ignored):
    stored = {"image": {"lock": "0" * 64, "python": ">=3.11"}}

    assert bool(find_overridden({"image": declared}, stored, "")) is is_ignored
    assert find_overridden({"image": declared}, {"image": None}, "") == ["image"]


@pytest.mark.parametrize(("options", "hints"), [({}, 1), ({"image": None}, 0), ({"warm": "fork"}, 0)])
def test_a_map_that_mostly_imports_suggests_forking_once(monkeypatch, caplog, options, hints):
    batch_results = AsyncClient.batch_results

    async def slow_to_start(*args, **kwargs):
        page = await batch_results(*args, **kwargs)
        results = [msgspec.structs.replace(result, times=AttemptTimes(6.0, 0.1)) for result in page.results]
        return msgspec.structs.replace(page, results=results)

    monkeypatch.setattr(AsyncClient, "batch_results", slow_to_start)
    with inline(app):
        for _ in range(2):
            assert list(double.options(**options).map([1, 2])) == [2, 4]

    assert caplog.text.count("warm='fork'") == hints


@app.job
def read_input(name):
    return Path(name).read_text()


def test_a_file_that_is_replaced_by_one_of_the_same_size_and_time_is_read_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lock, replacement = tmp_path / "requirements.txt", tmp_path / "new.txt"
    function = read_input.options(image=blixard.Image(lock=lock.name), input={"copy.txt": lock})
    with inline(app):
        for version in (1, 2):
            replacement.write_text(f"rich=={version}\n")
            os.utime(replacement, (1, 1))
            replacement.replace(lock)
            handle = function.submit("copy.txt")
            assert app.client.get_blob(app.client.job(handle.id).spec.image.lock) == lock.read_bytes()
            assert handle.result() == lock.read_text()
