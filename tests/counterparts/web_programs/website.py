"""A Django site whose views submit jobs and query the database."""

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import path
from uploaded import double

settings.configure(
    DEBUG=True,
    SECRET_KEY="test",
    ROOT_URLCONF=__name__,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
)
double.submit(0).result()  # With --preload, the client is open before the fork.


def blocking(request, number):
    result = double.submit(number).result()
    # If gevent patches after the import, all greenlets share Django's default connection.
    with connections.create_connection("default").cursor() as cursor:
        return HttpResponse(cursor.execute("SELECT %s", [result]).fetchone()[0])


async def awaiting(request, number):
    job = await double.submit_async(number)
    return HttpResponse(await job.result_async())


urlpatterns = [path("blocking/<int:number>", blocking), path("awaiting/<int:number>", awaiting)]
wsgi = get_wsgi_application()
asgi = get_asgi_application()
