from django.db import models


class Order(models.Model):
    key = models.CharField(max_length=64)
    job = models.CharField(max_length=64)
    receipt = models.FileField()

    def __str__(self):
        return self.key
