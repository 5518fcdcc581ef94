"""A snapshot is complete after huggingface_hub has moved its weights to the cache's shared blobs."""

import subprocess

import pytest

from blixard.client.inputs.scan import DirectoryScan
from tests.counterparts.install import install_with_dependencies

pytestmark = pytest.mark.timeout(func_only=True)  # the first run installs the environment
PUBLISH = """
import sys
from huggingface_hub.file_download import _create_symlink
from huggingface_hub.utils._shared_blobs import publish_blob_to_shared_store

cache, blob, pointer = sys.argv[1:]
assert publish_blob_to_shared_store(blob_path=blob, xet_hash="ab" * 32, cache_dir=cache, expected_size=7)
_create_symlink(blob, pointer, new_blob=True)
"""


@pytest.fixture
def python():
    return install_with_dependencies("libraries")


def test_shared_weights_are_sent(python, tmp_path):
    cache = tmp_path / ".cache/hub"
    blob = cache / "models--a--b/blobs/etag"
    snapshot = cache / "models--a--b/snapshots/revision"
    (snapshot / "onnx").mkdir(parents=True)
    blob.parent.mkdir()
    blob.write_text("weights")
    subprocess.run([python, "-c", PUBLISH, cache, blob, snapshot / "onnx/model.onnx"], check=True)
    assert blob.is_symlink()
    assert [(file.path, file.size) for file in DirectoryScan(snapshot, "input").files] == [("onnx/model.onnx", 7)]
