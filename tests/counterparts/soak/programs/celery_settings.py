import settings

INSTALLED_APPS = ["django_celery_results"]
DATABASES = settings.DATABASES
