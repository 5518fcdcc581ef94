"""``commands.py COUNT DIRECTORY`` runs sandboxed commands that check their grant, and prints how many succeeded."""

import sys

from blixard import Client, CommandPayload, Grants, Isolation, JobRequirements, JobSpec, NewJob, SubmitRequest

if __name__ == "__main__":
    spec = JobSpec(
        name="test",
        payload=CommandPayload(argv=("test", "-d", sys.argv[2])),
        grants=Grants(read=(sys.argv[2],)),
        requirements=JobRequirements(isolation=Isolation.STANDARD),
    )
    with Client() as client:
        ids = client.submit_many(SubmitRequest(spec=spec, jobs=[NewJob()] * int(sys.argv[1]))).ids
        print(sum(client.result(job_id).state == "completed" for job_id in reversed(ids)))
