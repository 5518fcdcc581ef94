"""Builds guest images."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from blixard.errors import ImageNotFound, is_disk_full
from blixard.execution.guest.protocol import VERSION as PROTOCOL
from blixard.execution.vm.image.guest_image import INITRD, KERNEL, ROOT, GuestImage
from blixard.execution.vm.image.manifest import ImageManifest
from blixard.execution.vm.image.parts import BUSYBOX, MODULES, PartBuilder, publish
from blixard.execution.vm.image.recipe import ImageRecipe
from blixard.execution.vm.image.spec import DEFAULT_NAME, ImageSpec, check_spec
from blixard.execution.vm.image.store import ImageStore
from blixard.execution.vm.image.tool_errors import disk_full_error

TYPICAL_STEPS = 12
"""Typical number of steps in a build, used to estimate progress."""


class BuildStep(msgspec.Struct, frozen=True):
    """A progress report. ``done`` is an estimate from 0 to 1 that never decreases."""

    text: str
    done: float


Progress = Callable[[BuildStep], None]


def ensure_default_image(store: ImageStore, progress: Progress, *, needs_vsock: bool = False) -> GuestImage:
    """Return the default image, building it if it is missing or out of date."""
    return ensure_image(store, DEFAULT_NAME, progress, needs_vsock=needs_vsock)


def ensure_image(store: ImageStore, name: str, progress: Progress, *, needs_vsock: bool = False) -> GuestImage:
    """Return the named image, first updating its guest code if Blixard was upgraded, which takes a second or two.

    A digest selects exactly that image, unless its guest code uses another protocol version; the result then differs
    only in that code. An image without Firecracker's drivers downloads them only if ``needs_vsock`` is set, so that
    other hosts can upgrade offline. Raises ``ImageNotFound`` and the errors of ``ImageBuilder.build``.
    """
    try:
        image = store.find(name)
    except ImageNotFound:
        if name != DEFAULT_NAME:
            raise
        return ImageBuilder(store).build(ImageSpec(), progress)
    manifest = store.manifest(image.digest)
    if manifest is None:
        return image
    if name == image.digest:
        is_known = manifest.inputs.get("protocol") == str(PROTOCOL)
        return image if is_known else ImageBuilder(store).renew(manifest, progress)
    vsock = needs_vsock or manifest.inputs.get("boot") != ImageRecipe(manifest.spec, vsock=False).boot_key
    return ImageBuilder(store).build(msgspec.structs.replace(manifest.spec, name=name), progress, vsock=vsock)


class ImageBuilder:
    """Builds images into ``store``. Setting ``stop`` from another thread cancels a build within seconds.

    ``scratch`` holds intermediate files, about three times the size of the image. It defaults to /dev/shm if there is
    ample memory, else to TMPDIR.
    """

    def __init__(self, store: ImageStore, *, stop: threading.Event | None = None, scratch: Path | None = None) -> None:
        self._store = store
        self._stop = stop or threading.Event()
        self._scratch = scratch

    def build(self, spec: ImageSpec, progress: Progress, *, vsock: bool = True) -> GuestImage:
        """Build the missing parts of an image, point its name at it, and return it. Blocks for about a minute.

        ``progress`` may be called from other threads, but never concurrently. A failed, cancelled or killed build
        leaves no partial image and does not change the name. For ``vsock``, see ``ImageRecipe``.

        Raises ``InvalidRequest`` (unavailable package or requirement), ``NotSupportedHere`` (missing tool),
        ``Unavailable`` (no network, or disk full) or ``BuildStopped``.
        """
        recipe = ImageRecipe(check_spec(spec), vsock=vsock)
        try:
            return self._find(recipe) or self._build_and_name(recipe, _ProgressMeter(progress))
        except OSError as error:
            if is_disk_full(error):
                raise disk_full_error("building the image") from error
            raise

    def renew(self, manifest: ImageManifest, progress: Progress) -> GuestImage:
        """Return an unnamed image with this image's parts and the current guest code. Raises like ``build``."""
        recipe = ImageRecipe(manifest.spec, manifest.inputs)
        with self._store.lock(self._stop):
            return self._find_or_build(recipe, _ProgressMeter(progress))

    def _find(self, recipe: ImageRecipe) -> GuestImage | None:
        """Return the image if its name already points at it. This takes no lock."""
        if self._store.names().get(recipe.spec.name) != recipe.digest:
            return None
        try:
            return self._store.find(recipe.spec.name)
        except ImageNotFound:
            return None

    def _build_and_name(self, recipe: ImageRecipe, meter: _ProgressMeter) -> GuestImage:
        with self._store.lock(self._stop):
            self._store.remove_leftovers()
            self._find_or_build(recipe, meter)
            self._store.add_name(recipe.spec.name, recipe.digest)
            image = self._store.find(recipe.spec.name)
        meter.finish()
        return image

    def _find_or_build(self, recipe: ImageRecipe, meter: _ProgressMeter) -> GuestImage:
        """Return the recipe's image, building it if necessary. The caller must hold the store's lock."""
        with contextlib.suppress(ImageNotFound):
            return self._store.find(recipe.digest)
        self._build(recipe, meter)
        return self._store.find(recipe.digest)

    def _build(self, recipe: ImageRecipe, meter: _ProgressMeter) -> None:
        PartBuilder(self._store, recipe, stop=self._stop, scratch=self._scratch, step=meter.step).build()
        meter.step("writing the image")
        boot, root = (self._store.part_directory(key) for key in (recipe.boot_key, recipe.root_key))
        with self._store.staging_directory() as staging:
            os.link(boot / KERNEL, staging / KERNEL)
            os.link(root / ROOT, staging / ROOT)
            (staging / INITRD).write_bytes(recipe.initrd((boot / MODULES).read_bytes(), (boot / BUSYBOX).read_bytes()))
            contents = self._store.part_contents(recipe.boot_key) | self._store.part_contents(recipe.root_key)
            publish(self._store, staging, self._store.directory / recipe.digest, recipe, recipe.inputs, contents)


class _ProgressMeter:
    """Counts the steps of a build and reports progress. Thread-safe."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._steps = 0
        self._lock = threading.Lock()

    def step(self, text: str) -> None:
        with self._lock:
            self._progress(BuildStep(text, min(self._steps / TYPICAL_STEPS, 0.95)))
            self._steps += 1

    def finish(self) -> None:
        with self._lock:
            self._progress(BuildStep("the image is built", 1.0))
