"""Settings for development. The example has no authentication."""

import secrets
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent
DEBUG = True
SECRET_KEY = secrets.token_urlsafe()
ROOT_URLCONF = "uploads.urls"
MEDIA_ROOT = BASE_DIR / "media"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": BASE_DIR / "db.sqlite3",
    }
}

INSTALLED_APPS = ["uploads", "blixard.django"]
TASKS = {
    "default": {
        "BACKEND": "blixard.django.Backend",
        "OPTIONS": {"retries": 3},
    }
}
