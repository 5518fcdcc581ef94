from archives import count_lines
from django.tasks import task

import blixard

from .models import Upload


@task
def inspect_upload(upload_id: int) -> None:
    """Store a report on an upload. This task has no sandbox, so it leaves parsing the file to a job that has one."""
    upload = Upload.objects.get(id=upload_id)
    job = count_lines.options(input={"upload.zip": upload.file.path}).submit()
    try:
        upload.report = {"lines": job.result()}
    except blixard.JobError as error:
        upload.report = {"error": error.error_type}
    upload.save(update_fields=["report"])
