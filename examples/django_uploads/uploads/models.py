from django.db import models


class Upload(models.Model):
    file = models.FileField()
    report = models.JSONField(null=True)

    def __str__(self) -> str:
        return self.file.name
