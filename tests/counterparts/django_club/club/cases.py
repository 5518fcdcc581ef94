from club.tasks import erase, greet
from django.test import TestCase

import blixard


class Submits(TestCase):
    def test_submit(self):
        erase.submit(1)

    def test_batch(self):
        erase.submit_batch([2])


class OwnClient(TestCase):
    def test_submit(self):
        with blixard.Client() as client:
            client.submit(erase.template.installed_spec())


class OtherApp(TestCase):
    def test_group(self):
        other = blixard.App("other", installed=True)
        function = other.job(erase.__wrapped__)
        blixard.group(function.call(1), function.call(2)).submit()


class Enqueues(TestCase):
    def test_outbox(self):
        greet.enqueue()
