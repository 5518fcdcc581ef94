"""A Django app that ``django_rig.py`` copies into new projects, as ``shop``."""
