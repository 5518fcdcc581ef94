import release

SECRET_KEY = "soak"
INSTALLED_APPS = ["blixard.django"]
OPTIONS = {
    "timeout": 100,
    "transaction_mode": "IMMEDIATE",
    "init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF",
}
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": release.DATABASE,
        "OPTIONS": OPTIONS,
        "CONN_MAX_AGE": 60,
    }
}
TASKS = {
    "default": {
        "BACKEND": "blixard.django.Backend",
        "OPTIONS": {"app": "billing", "tasks": {"tasks.call_api": {"limits": ["api"]}}},
    }
}
