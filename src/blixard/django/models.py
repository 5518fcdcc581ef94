"""The outbox table."""

from __future__ import annotations

import datetime as dt

from django.db import models
from django.utils import timezone


class OutboxRow(models.Model):
    """A job that no worker has relayed yet, or that the server rejected with ``error``."""

    id: models.CharField[str, str] = models.CharField(primary_key=True, max_length=64)
    request: models.TextField[str, str] = models.TextField()
    error: models.TextField[str | None, str | None] = models.TextField(null=True)  # noqa: DJ001 -- as in SQLAlchemy
    created_at: models.DateTimeField[dt.datetime, dt.datetime] = models.DateTimeField(default=timezone.now)

    class Meta:
        db_table = "blixard_outbox"
        default_permissions = ()

    def __str__(self) -> str:
        return self.id
