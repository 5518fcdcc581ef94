from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path

from .models import Upload
from .tasks import inspect_upload

MAX_UPLOAD_BYTES = 10 * 1024 * 1024


def create(request: HttpRequest) -> JsonResponse:
    file = request.FILES.get("file")
    if file is None or file.size > MAX_UPLOAD_BYTES:
        return JsonResponse({"error": "post a file of at most 10 MiB"}, status=400)
    with transaction.atomic():  # The row and its task are committed together.
        upload = Upload.objects.create(file=file)
        inspect_upload.enqueue(upload.id)
    return JsonResponse({"id": upload.id}, status=202)


def show(_: HttpRequest, upload_id: int) -> JsonResponse:
    return JsonResponse({"report": get_object_or_404(Upload, id=upload_id).report})


urlpatterns = [path("uploads/", create), path("uploads/<int:upload_id>/", show)]
