"""When a worker counts its own code as outdated, so that it does not blame a failure on the job."""

import shutil

from blixard.system import upgrade_guard


def test_code_is_outdated_while_an_installer_has_removed_it(tmp_path, monkeypatch):
    package = tmp_path / "blixard"

    def install():
        package.mkdir()
        (package / "__init__.py").write_text("VERSION = 1")

    monkeypatch.setattr(upgrade_guard, "_PACKAGE", str(package))
    monkeypatch.setattr(upgrade_guard, "_fingerprints", [])
    monkeypatch.setattr(upgrade_guard, "_checksums", [])
    install()
    upgrade_guard.load_modules([])
    assert not upgrade_guard.is_code_outdated()
    shutil.rmtree(package)
    assert upgrade_guard.is_code_outdated()
    install()
    assert not upgrade_guard.is_code_outdated()
