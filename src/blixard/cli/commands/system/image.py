"""`blixard image list | build | prune`, and `blixard vm image build | list`."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from typing import Annotated

import msgspec

from blixard.cli.invocation import Invocation
from blixard.cli.output import format_time, note, print_json, print_line, print_list, print_result
from blixard.cli.parsing.grammar import CommandGroup, Context, Json, argument, examples, option
from blixard.cli.parsing.options import IMAGE_FLAGS, CliJobOptions, with_job_options
from blixard.domain.requirements import Isolation
from blixard.domain.rules.limits import MIB
from blixard.domain.text.quantities import plural
from blixard.errors import InvalidRequest
from blixard.execution.vm.image.spec import DEFAULT_NAME, DEFAULT_SUITE, GUEST_PYTHON
from blixard.system.platforms import require_linux
lazy from blixard.cli.image_records import describe_named, list_cached, list_named, prune_images, warn_about_shadowing
lazy from blixard.cli.local_vms import vm_directory
lazy from blixard.cli.run.images import read_image_flags
lazy from blixard.cli.views.build_view import show_build
lazy from blixard.client.dependencies.collection import read_text
lazy from blixard.client.dependencies.scan import is_project_file
lazy from blixard.errors import NotSupportedHere
lazy from blixard.execution.vm.image.builder import ImageBuilder
lazy from blixard.execution.vm.image.recipe import ImageRecipe
lazy from blixard.execution.vm.image.spec import ImageSpec, check_spec
lazy from blixard.execution.vm.image.store import ImageRecord, ImageStore
lazy from blixard.execution.vm.setup import PROCESSOR, describe_missing, list_missing

app = CommandGroup()
group = CommandGroup(no_args_is_help=True, help="List, build and remove images.")
app.add_group(group, "image")
vm_group = CommandGroup(no_args_is_help=True, help="Build and list the images that virtual machines boot.")
SHORT_DIGEST = 12
Name = Annotated[str, argument(metavar="NAME", help="Name of the image.")]
Packages = Annotated[list[str] | None, option(metavar="P", help="Debian package to install in a VM image. Repeatable.")]
Suite = Annotated[str, option(metavar="S", help=f"Debian release: {', '.join(GUEST_PYTHON)}.")]
Size = Annotated[int, option(metavar="MB", help="File system size, or 0 to fit.")]
Mirror = Annotated[str, option(metavar="URL", help="Debian mirror. Default: this host's mirror.")]
Refresh = Annotated[bool, option("--refresh", help="Rebuild a VM image with the latest packages.")]


@group.command(
    name="list",
    help="List the namespace's named images, and this host's cached images and VM images. Verifies the checksums of "
    "VM images.",
    epilog=examples("image list", "image list --json"),
)
def list_images(ctx: Context, as_json: Json = False) -> int:
    named, store = list_named(ctx.obj), _open_store(ctx.obj)
    warn_about_shadowing(named, store.names())
    return _print_images([*named, *store.records(), *list_cached(ctx.obj)], as_json=as_json)


@vm_group.command(
    name="list", help="List this host's VM images, and verify their checksums.", epilog=examples("vm image list")
)
def list_vm_images(ctx: Context, as_json: Json = False) -> int:
    return _print_images(list(_open_store(ctx.obj).records()), as_json=as_json)


def _print_images(found: list[ImageRecord], *, as_json: bool) -> int:
    print_list(
        found,
        ("NAME", "DIGEST", "STATE", "SIZE", "CREATED", "DEBIAN", "PACKAGES", "KIND"),
        [_format_row(record) for record in found],
        state="STATE",
        as_json=as_json,
        empty="no images; build one with `blixard image build NAME --with PACKAGE`, or for VMs with `blixard vm setup`",
    )
    return 0


def _format_row(record: ImageRecord) -> tuple[str, ...]:
    spec = record.spec
    packages = [*(spec.packages if spec else record.contents.get("base", ())), *record.contents.get("python", ())]
    created = format_time(dt.datetime.fromisoformat(record.created)) if record.created else "-"
    return (
        ", ".join(record.names) or "-",
        record.digest[:SHORT_DIGEST],
        "damaged" if record.damage else "ok",
        f"{record.size_bytes / MIB:.0f} MiB",
        created,
        spec.suite if spec else "-",
        ", ".join(packages) or "-",
        record.kind,
    )


@group.command(
    help="Build a named image, which jobs select with --image. With --with, --python, --base, --index or a project, a "
    "worker builds it for sandboxes and pins its versions. Otherwise, this is the same as `blixard vm image build`.",
    epilog=examples(
        "image build science --python 3.13 --requirements requirements.txt",
        "image build tools --base node:22 --run 'corepack enable'",
    ),
)
@with_job_options(only={*IMAGE_FLAGS, "isolation"})
def build(
    ctx: Context,
    name: Name = DEFAULT_NAME,
    package: Packages = None,
    suite: Suite = DEFAULT_SUITE,
    size: Size = 0,
    mirror: Mirror = "",
    refresh: Refresh = False,
    as_json: Json = False,
    *,
    options: CliJobOptions,
) -> int:
    invocation, requirements = ctx.obj, options.requirements
    has_project = any(is_project_file(path) or path.is_dir() for path in map(Path, requirements))
    if (
        has_project
        or (options.runs_in_vm and requirements)
        or msgspec.structs.replace(options, requirements=[]).has_image_flags
    ):
        if package or size or mirror or suite != DEFAULT_SUITE:
            raise InvalidRequest(
                "--package, --suite, --size and --mirror apply only to VM images",
                field="--package",
                hint="for system packages in a sandbox, use --base and --run",
            )
        return _build_named(invocation, name, options, as_json=as_json)
    if options.isolation is not Isolation.STANDARD:
        raise InvalidRequest("--isolation applies only to named images", hint="add --with, --python or --base")
    build_vm_image(ctx, name, package, requirements, suite, size, mirror, refresh, as_json)
    if requirements and not package and not invocation.quiet:
        note("to build an image for sandboxes instead, add --python 3")
    return 0


@vm_group.command(
    name="build",
    help="Build a VM image on this host. This requires mmdebstrap and network access, but not root.",
    epilog=examples("vm image build guest --package libgomp1 --requirements requirements.txt"),
)
def build_vm_image(
    ctx: Context,
    name: Name = DEFAULT_NAME,
    package: Packages = None,
    requirements: Annotated[
        list[str] | None, option(metavar="FILE", help="A requirements.txt to install. Repeatable.")
    ] = None,
    suite: Suite = DEFAULT_SUITE,
    size: Size = 0,
    mirror: Mirror = "",
    refresh: Refresh = False,
    as_json: Json = False,
) -> int:
    require_linux("building a VM image", "run this on a worker's host; for a sandbox image, add --python 3")

    invocation = ctx.obj
    spec = ImageSpec(
        name=name,
        suite=suite,
        packages=tuple(package or ()),
        requirements="\n".join(read_text(Path(path)) for path in requirements or ()),
        size_mb=size,
        mirror=mirror,
        as_of=dt.datetime.now(dt.UTC).date().isoformat() if refresh else _last_refresh_date(invocation, name),
    )
    store = _open_store(invocation)
    _check_programs(store, spec)
    with show_build(quiet=invocation.quiet) as progress:
        image = ImageBuilder(store).build(spec, progress)
    record = next(record for record in store.records() if record.digest == image.digest)
    print_result(record, f"{image.name}\t{image.digest}", as_json=as_json)
    if not invocation.quiet:
        note(f"{name} is a VM image on this host; use it with --isolation maximum --image {name}")
    if name != DEFAULT_NAME:
        warn_about_shadowing(list_named(invocation), [name])
    return 0


def _build_named(invocation: Invocation, name: str, options: CliJobOptions, *, as_json: bool) -> int:
    image = read_image_flags(options)
    assert image is not None
    if name == DEFAULT_NAME:  # This name would shadow the default guest image for VM jobs.
        raise InvalidRequest("a custom image name is required", field="NAME", hint="blixard image build NAME …")
    named = invocation.call(
        lambda client: client.images.build(name, image, None if invocation.quiet else note, isolation=options.isolation)
    )
    print_result(describe_named(named), f"{name}\t{named.digest}", as_json=as_json)
    if not invocation.quiet:
        note(f"{name} is a named image for sandboxes; use it with --image {name}")
    warn_about_shadowing([describe_named(named)], _open_store(invocation).names())
    return 0


def _last_refresh_date(invocation: Invocation, name: str) -> str:
    """Return the date of the image's last refresh, so that a rebuild does not install older packages."""
    store = _open_store(invocation)
    manifest = store.manifest(store.names().get(name, ""))
    return manifest.spec.as_of if manifest else ""


def _check_programs(store: ImageStore, spec: ImageSpec) -> None:
    """Report all missing tools up front, rather than one at a time during the build."""
    recipe = ImageRecipe(check_spec(spec))
    if store.find_part(recipe.boot_key) and store.find_part(recipe.root_key):
        return
    missing = [finding for finding in list_missing() if finding.builds or finding.name == PROCESSOR]
    if missing:
        names = ", ".join(f"{finding.name} ({finding.purpose})" for finding in missing)
        raise NotSupportedHere(f"an image cannot be built without {names}", hint=describe_missing(missing))


@group.command(
    help="Remove this host's cached images that no job is using, unnamed VM images, and leftovers from interrupted "
    "builds. Running jobs and VMs are not affected.",
    epilog=examples("image prune", "image prune data-science", "image prune --json"),
)
def prune(
    ctx: Context,
    names: Annotated[list[str] | None, argument(metavar="[NAME]...", help="Named images to remove first.")] = None,
    as_json: Json = False,
) -> int:
    invocation = ctx.obj
    pruned = prune_images(invocation, _open_store(invocation), names or [])
    if as_json:
        print_json(pruned)
        return 0
    for digest in pruned.images:
        print_line(f"{digest}\tremoved")
    if not invocation.quiet:
        note(f"{plural(len(pruned.images), 'image')} removed, {pruned.freed_bytes / MIB:.0f} MiB freed")
    return 0


def _open_store(invocation: Invocation) -> ImageStore:
    return ImageStore(vm_directory(invocation) / "images")
