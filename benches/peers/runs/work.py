"""What a step or child does in every system."""

import os

IS_DJANGO = "DJANGO_SETTINGS_MODULE" in os.environ

if IS_DJANGO:
    import django
    from django.apps import apps

    if not apps.loading:
        django.setup()


def double(number: int) -> int:
    """Double a number. In the Django project, also query the table of users, which is empty."""
    users: int = apps.get_model("auth.User").objects.count() if IS_DJANGO else 0
    return 2 * number + users
