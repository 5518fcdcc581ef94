import json
import os
from pathlib import Path

BASE_DIR = Path(__file__).parents[1]
SECRET_KEY = "unused"
INSTALLED_APPS = ["blixard.django", "club"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
TASKS = {"default": {"BACKEND": "blixard.django.Backend", "OPTIONS": {"app": "club"}}}
globals().update(json.loads(os.getenv("CLUB_SETTINGS", "{}")))
