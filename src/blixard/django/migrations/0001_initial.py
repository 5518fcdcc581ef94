"""Creates the outbox table."""

from django.db import migrations, models
from django.utils import timezone


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("request", models.TextField()),
                ("error", models.TextField(null=True)),
                ("created_at", models.DateTimeField(default=timezone.now)),
            ],
            options={"db_table": "blixard_outbox", "default_permissions": ()},
        ),
    )
