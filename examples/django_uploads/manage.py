"""A Django project whose task hands each upload to a sandboxed job.

pip install 'django>=6'
python manage.py migrate
python manage.py blixard serve &
python manage.py runserver &
curl -F file=@archive.zip http://127.0.0.1:8000/uploads/
curl http://127.0.0.1:8000/uploads/1/
"""

import os

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "uploads.settings")
    execute_from_command_line()
