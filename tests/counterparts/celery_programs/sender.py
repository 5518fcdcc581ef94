"""Evaluates one expression per line of input, and prints its value or the name of its error as JSON."""

import json
import sys
import traceback
from decimal import Decimal

import celery
import django
import shop
from django.core.management import call_command
from django.db import transaction


def get(result):
    result = shop.app.AsyncResult(result) if isinstance(result, str) else result
    return result.get(timeout=100, interval=0.05)


def send_in_transaction(signature, *, rollback):
    with transaction.atomic():
        signature.delay()
        transaction.set_rollback(rollback)


def take_turn(*arguments):
    from blixard.celery.worker import shared

    turn = shared.take_turn(*arguments)
    return turn.seconds, turn.is_granted


def lose_one_response():
    from blixard.celery import sending
    from blixard.errors import OutcomeUnknown

    submit = sending.submit

    def submit_and_fail(*arguments):
        sending.submit = submit
        submit(*arguments)
        raise OutcomeUnknown("the connection was reset")

    sending.submit = submit_and_fail


django.setup()
call_command("migrate", verbosity=0)
names = vars(shop) | globals() | {"chord": celery.chord, "group": celery.group, "Decimal": Decimal}
for line in sys.stdin:
    try:
        value = eval(line, names)
    except Exception as error:
        traceback.print_exc()
        value = type(error).__name__
    print(json.dumps(value, default=str), flush=True)
