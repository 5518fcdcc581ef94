"""A browser without scripts for the dashboard in memory. It logs in, reads pages, and submits their forms."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from html.parser import HTMLParser
from urllib.parse import urljoin, urlsplit

import httpx

from blixard.server.dashboard.dashboard import find_page, split_namespace
from blixard.server.dashboard.routing import Page
from tests.support import path_keys
from tests.unit.server.api.harness import URL, Api

UI = f"{URL}/ui/"


def route_of(method: str, url: str) -> Page:
    """Return the entry of the route table that serves a URL."""
    return find_page(method, split_namespace(urlsplit(url).path.removeprefix("/ui/"))[1])[0]


@dataclasses.dataclass
class Form:
    """A form as rendered. ``fields`` are what a browser sends if the user changes nothing."""

    page: str
    method: str
    url: str
    fields: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    choices: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    """The values of its checkboxes and radio buttons, by name."""
    required: set[str] = dataclasses.field(default_factory=set)
    buttons: dict[str, dict[str, str]] = dataclasses.field(default_factory=dict)
    """The field that each submit button adds, by its label."""

    @property
    def route(self) -> Page:
        return route_of(self.method, self.url)


class Document(HTMLParser):
    """A response with its links, its forms and the text of its ``main`` element. URLs have no path key."""

    def __init__(self, response: httpx.Response) -> None:
        super().__init__()
        self.response, self.status, self.url = response, response.status_code, path_keys.KEY.sub("", str(response.url))
        self.text = ""
        self.links: list[str] = []
        self._forms: dict[str, Form] = {}
        self._controls: list[tuple[str, str, dict[str, str]]] = []
        self._form_id, self._words, self._open = "", [""], {"text": ""}
        self._select: dict[str, str] = {}
        if response.headers.get("content-type", "").startswith("text/html"):
            self.feed(response.text)
        self.forms = list(self._forms.values())
        for form_id, tag, attributes in self._controls:
            if form_id in self._forms:
                _add_control(self._forms[form_id], tag, attributes)

    def form(self, end: str, method: str = "POST") -> Form:
        """Return the first form whose URL has this end."""
        return next(form for form in self.forms if form.url.endswith(end) and form.method == method)

    def _resolve(self, link: str) -> str:
        url = urljoin(str(self.response.url), link)
        path = self.response.url.path
        if url.startswith(UI) and path_keys.KEY.search(path) and not path.endswith("/live"):  # That is part of a page.
            assert path_keys.KEY.search(url), f"{link} loses the path key"
        return path_keys.KEY.sub("", url)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        if tag == "main":
            self._words = []
        elif link := attributes.get("href" if tag == "a" else "src" if tag in {"img", "iframe"} else ""):
            self.links += [] if link.startswith("#") else [self._resolve(link).partition("#")[0]]
        elif tag == "form":
            self._form_id = attributes.get("id") or str(len(self._forms))
            url = self._resolve(attributes.get("action") or urlsplit(str(self.response.url)).path)
            self._forms[self._form_id] = Form(str(self.response.url), attributes.get("method", "get").upper(), url)
        elif tag == "select":
            self._select = attributes
        elif tag in {"input", "textarea", "button"} or (tag == "option" and self._select):
            self._open = (self._select if tag == "option" else {}) | attributes | {"text": ""}
            self._controls.append((self._open.get("form", self._form_id), tag, self._open))

    def handle_endtag(self, tag: str) -> None:
        self._open = {"text": ""}
        if tag == "form":
            self._form_id = ""
        elif tag == "select":
            self._select = {}
        elif tag == "main":
            self.text = " ".join("".join(self._words).split())

    def handle_data(self, data: str) -> None:
        self._open["text"] += data
        self._words.append(data)


def _add_control(form: Form, tag: str, attributes: Mapping[str, str]) -> None:
    name, text = attributes.get("name", ""), attributes["text"]
    if tag == "button":
        if "popovertarget" not in attributes:
            form.buttons[text.strip()] = {name: attributes.get("value", "")} if name else {}
        return
    if not name or "disabled" in attributes:
        return
    if "required" in attributes:
        form.required.add(name)
    if tag == "textarea":
        form.fields[name] = [text.removeprefix("\n").replace("\r\n", "\n").replace("\n", "\r\n")]
    elif tag == "option":
        if name not in form.fields or "selected" in attributes:
            form.fields[name] = [attributes.get("value", text)]
    elif attributes.get("type") in {"checkbox", "radio"}:
        form.choices.setdefault(name, []).append(attributes.get("value", "on"))
        if "checked" in attributes:
            form.fields.setdefault(name, []).append(attributes.get("value", "on"))
    else:
        value = attributes.get("value", "")
        is_hidden = attributes.get("type") == "hidden"
        form.fields.setdefault(name, []).append(value if is_hidden else value.replace("\r", "").replace("\n", ""))


class Visitor:
    """One user's browser. Addresses are relative to ``root``."""

    def __init__(self, api: Api, root: str = UI) -> None:
        self.root = root
        self.client = httpx.AsyncClient(
            transport=api.tcp._transport, headers={"Sec-Fetch-Site": "same-origin"}, follow_redirects=True
        )
        self.client.event_hooks = path_keys.ASYNC_HOOKS

    async def log_in(self, token: str) -> Document:
        return await self.submit((await self.open(UI)).form("login"), token=token)

    async def open(self, address: str) -> Document:
        return Document(await self.client.get(urljoin(self.root, address)))

    async def submit(self, form: Form, button: str = "", /, **changes: str | list[str]) -> Document:
        """Submit a form with the button that has this label, or else its first, and follow the redirects."""
        pressed = form.buttons[button] if button else next(iter(form.buttons.values()), {})
        fields, headers = form.fields | pressed | changes, {"Referer": form.page}
        if form.method == "GET":
            return Document(await self.client.get(form.url, params=fields, headers=headers))
        headers["Content-Type"] = "application/x-www-form-urlencoded"
        return Document(await self.client.post(form.url, data=fields, headers=headers))
