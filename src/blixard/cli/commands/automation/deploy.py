"""`blixard deploy`, `blixard undeploy` and `blixard functions`."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from blixard.cli.output import format_time, note, print_json, print_line, print_list
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.errors import InvalidRequest, NotFound
lazy from blixard.cli.commands.automation.schedule import load_apps
lazy from blixard.cli.views.apps import fetch_apps
lazy from blixard.protocol.jobs.functions import Deployment
lazy from blixard.sdk.deployment import deploy_app

app = CommandGroup()


@app.command(
    help="Deploy an app's functions, so that other programs can submit them by name, and sync its schedules. The app "
    "is imported on this host. Functions that it no longer declares are removed.",
    epilog=examples("deploy shop/jobs.py", "deploy shop.jobs:app --prune"),
)
def deploy(
    ctx: Context,
    file: Annotated[str, argument(metavar="FILE.py", help="Python file that defines the app, or MODULE:NAME.")],
    prune: Annotated[bool, option("--prune", help="Delete undeclared schedules instead of pausing them.")] = False,
    as_json: Json = False,
) -> int:
    apps, deployments = load_apps(file), []
    # A framework's tasks need no declaration. Any other empty app may just be a file that does not import its jobs.
    names = [each.name for each in apps if each.functions or (each.installation and each.installation.resolvers)]
    if prune and not names:
        names = [each.name for each in apps]
    for name in dict.fromkeys(names):
        named = [each for each in dict.fromkeys(apps) if each.name == name]
        deployments.append(ctx.obj.call(partial(deploy_app, named, prune=prune, report=note)))
    if not deployments:
        hint = "deploy a file that imports all of the app's jobs, or remove its functions and schedules with --prune"
        raise InvalidRequest(f"{file} declares no jobs", hint=hint)
    return _show(deployments, as_json=as_json)


@app.command(
    help="Remove an app's deployed functions and outbox reports. Jobs and schedules are kept.",
    epilog=examples("undeploy shop"),
)
def undeploy(
    ctx: Context, name: Annotated[str, argument(metavar="APP", help="Name of the app.")], as_json: Json = False
) -> int:
    known = {view.app for view in ctx.obj.call(lambda client: client.functions.list())}
    known |= {view.name for view in ctx.obj.call(fetch_apps) if view.outboxes}
    if name not in known:
        raise NotFound(f"there is no deployed app {name!r}", hint="list the apps with `blixard functions`")
    return _show([ctx.obj.call(lambda client: client.functions.deploy(name, []))], as_json=as_json)


@app.command(help="List the deployed functions and their parameters.", epilog=examples("functions", "functions --json"))
def functions(ctx: Context, as_json: Json = False) -> int:
    found = ctx.obj.call(lambda client: client.functions.list())
    rows = [
        (view.name, ", ".join(map(str, view.parameters)) or "-", view.app, format_time(view.deployed_at))
        for view in found
    ]
    empty = "no deployed functions; deploy an app with `blixard deploy FILE.py`"
    print_list(found, ("NAME", "PARAMETERS", "APP", "DEPLOYED"), rows, as_json=as_json, empty=empty)
    return 0


def _show(deployments: list[Deployment], *, as_json: bool) -> int:
    if as_json:
        print_json(deployments)
        return 0
    for deployment in deployments:
        for view in deployment.functions:
            print_line(f"{view.name}\tdeployed")
        for name in deployment.removed:
            print_line(f"{name}\tremoved")
    return 0
