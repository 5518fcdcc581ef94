"""The processes of ``celery worker``. See ../DESIGN.md."""
