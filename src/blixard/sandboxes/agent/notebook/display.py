"""A stub of IPython's display API, so that notebook code works when IPython is not installed."""

from __future__ import annotations

import types
from collections.abc import Callable
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from pathlib import Path


class DisplayObject:
    """Displayable data of the media type ``kind``, supplied directly or read from a file."""

    kind = "text/plain"

    def __init__(self, data: object = None, url: str | None = None, filename: str | None = None, **_: object) -> None:
        file = None if data is not None or filename is None else Path(filename).read_bytes()
        self.data = next((found for found in (data, file, url) if found is not None), "")

    def _repr_mimebundle_(self, **_: object) -> dict[str, object]:
        if isinstance(self.data, bytes) and self.kind not in ("image/png", "image/jpeg"):
            return {self.kind: self.data.decode(errors="replace")}
        return {self.kind: self.data}


class HTML(DisplayObject):
    kind = "text/html"


class Markdown(DisplayObject):
    kind = "text/markdown"


class Latex(DisplayObject):
    kind = "text/latex"


class JSON(DisplayObject):
    kind = "application/json"


class SVG(DisplayObject):
    kind = "image/svg+xml"


class ImageObject(DisplayObject):
    """An image. A string argument is treated as a file name."""

    def __init__(self, data: object = None, url: str | None = None, filename: str | None = None, **_: object) -> None:
        super().__init__(*((None, url, data) if isinstance(data, str) else (data, url, filename)))
        is_jpeg = isinstance(self.data, bytes) and self.data.startswith(b"\xff\xd8")
        self.kind = "image/jpeg" if is_jpeg else "image/png"


class IPythonStub(Loader):
    """A finder and loader for the stub ``IPython`` and ``IPython.display`` modules, which use ``display``."""

    def __init__(self, display: Callable[..., None]) -> None:
        classes = {kind.__name__: kind for kind in (DisplayObject, HTML, Markdown, Latex, JSON, SVG)}
        self._content: dict[str, dict[str, object]] = {
            # Libraries check whether IPython is running, and its version.
            "IPython": {"get_ipython": lambda: None, "version_info": (0, 0), "__version__": "0"},
            "IPython.display": {**classes, "Image": ImageObject, "display": display, "clear_output": lambda **_: None},
        }

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        del path, target
        return ModuleSpec(name, self, is_package=name == "IPython") if name in self._content else None

    def create_module(self, spec: ModuleSpec) -> None:
        """Use the default module creation."""

    def exec_module(self, module: types.ModuleType) -> None:
        module.__dict__.update(self._content[module.__name__])
