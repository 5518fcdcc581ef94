"""Runs an unchanged Celery application whose broker URL is ``blixard://NAME``. It has no public names."""
