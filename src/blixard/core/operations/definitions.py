"""Operations that store something to run later, whose host access is checked only now.

Triggers and deployed functions need no check: they require an admin, and the admins of ``default`` are owners.
"""

from __future__ import annotations

from blixard.core.operations.host_access import HostAccess
from blixard.core.operations.operation import Call, Operation
from blixard.domain.image import check_image
from blixard.domain.requirements import Isolation
from blixard.protocol.images import PUT_IMAGE, NamedImage, PutImageRequest
from blixard.protocol.schedules import PUT_SCHEDULE, PutScheduleRequest, ScheduleView


async def put_schedule(call: Call[PutScheduleRequest]) -> ScheduleView:
    await HostAccess.of(call).check_specs([call.body.schedule.spec])
    return await call.plane.schedules.put(call.namespace, call.parameters["schedule"], call.body)


async def put_image(call: Call[PutImageRequest]) -> NamedImage:
    check_image(call.body)
    await HostAccess.of(call).check(Isolation.STANDARD, call.body.grants())
    return await call.plane.images.put(call.namespace, call.parameters["image"], call.body)


OPERATIONS = (
    Operation(PUT_SCHEDULE, put_schedule),
    Operation(PUT_IMAGE, put_image),
)
