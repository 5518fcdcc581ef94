"""The packages that the soak needs. Run this module to install them."""

import functools

from tests.counterparts.install import celery_packages
from tests.support import previous_release
from tests.support.environments import CONSTRAINTS, install_cluster_store, install_commit, pip_install


@functools.cache
def previous_python():
    """Return the interpreter of the previous release, with its own cluster store and Django."""
    venv = install_commit(previous_release.COMMITS[previous_release.VERSION], "soak")
    pip_install(venv, "--constraint", CONSTRAINTS, "django", "django-tasks")
    install_cluster_store(venv)
    return venv / "bin/python"


if __name__ == "__main__":
    previous_python()
    celery_packages()
