from kombu import Exchange, Queue

INSTALLED_APPS = ["django_celery_results", "blixard.django"]
OPTIONS = {"timeout": 60, "transaction_mode": "IMMEDIATE", "init_command": "PRAGMA synchronous=OFF"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "OPTIONS": OPTIONS}}
CELERY_RESULT_BACKEND = "django-db"
CELERY_TASK_QUEUES = [Queue("celery"), Queue("news", Exchange("topics", "topic"), "news.#")]
