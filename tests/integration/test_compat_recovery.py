"""The backups of earlier releases, and the directories of their killed servers, open intact."""

from pathlib import Path

import pytest

from tests.integration.compat_rig import NEWEST, RELEASES, check_archive, check_with_own_celery_worker, has_celery_tasks
from tests.release import cells

pytestmark = [pytest.mark.timeout(600), pytest.mark.parametrize("release", cells(RELEASES, ci=[NEWEST]))]


def test_backup_restores(release: str, tmp_path: Path) -> None:
    facts = f"data-{release}.json"
    # A backup has the same Celery tasks as its data directory, so each kind of worker gets one of the two.
    if has_celery_tasks(facts):
        check_with_own_celery_worker(f"backup-{release}", facts, tmp_path)
    else:
        check_archive(f"backup-{release}", facts)


def test_killed_server_recovers(release: str) -> None:
    check_archive(f"data-killed-{release}", f"data-killed-{release}.json")
