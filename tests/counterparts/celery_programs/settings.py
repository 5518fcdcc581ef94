import os

from kombu import Exchange, Queue
from kombu.common import Broadcast

INSTALLED_APPS = ["django_celery_results"]
if not os.environ.get("WITHOUT_OUTBOX"):
    INSTALLED_APPS.append("blixard.django")
OPTIONS = {"timeout": 60, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA synchronous=OFF"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": OPTIONS}}
CELERY_RESULT_BACKEND = "django-db"
CELERY_TASK_QUEUES = [Queue("celery"), Queue("news", Exchange("topics", "topic"), "news.#")]
if os.environ.get("WITH_BROADCAST"):
    CELERY_TASK_QUEUES.append(Broadcast("everyone"))
if os.environ.get("WITH_PICKLE"):
    CELERY_TASK_SERIALIZER = "pickle"
    CELERY_ACCEPT_CONTENT = ["json", "pickle"]
