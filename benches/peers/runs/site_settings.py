"""A Django project on PostgreSQL, with the apps of ``django-admin startproject``."""

import importlib.util
import os

SECRET_KEY = "bench"
CONTRIB_APPS = ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")
INSTALLED_APPS = [f"django.contrib.{name}" for name in CONTRIB_APPS]
STATIC_URL = "static/"
SILENCED_SYSTEM_CHECKS = ["admin.E403", "admin.E408", "admin.E409", "admin.E410"]  # It serves no pages.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "bench",
        "HOST": "127.0.0.1",
        "PORT": os.environ["BENCH_DATABASE_PORT"],
        "CONN_MAX_AGE": 600,
    }
}
if importlib.util.find_spec("blixard"):
    INSTALLED_APPS += ["blixard.django", "with_blixard"]
    TASKS = {"default": {"BACKEND": "blixard.django.Backend"}}
