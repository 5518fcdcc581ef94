"""Complete the forms of a rendered page, so that no template can forget a key or lose what was typed.

Patterns suffice to find the forms, because templates quote all attributes and escape all values.
"""

from __future__ import annotations

import hashlib
import html
import re
import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from markupsafe import Markup, escape

KEY, PAGE, SHOWN = "_key", "_page", "_shown"
"""The added fields: the form's own key, the page that has the form, and the digests of what an edit form showed."""
VERSION = "version"
"""The hidden field that makes a form an edit form."""
_FORM = re.compile(r"(?P<tag><form\b[^>]*>)(?P<body>.*?)</form>", re.DOTALL)
_CONTROL = re.compile(
    r"(?P<tag><input\b[^>]*>|<(?P<kind>textarea|select)\b[^>]*>)(?(kind)(?P<body>.*?)</(?P=kind)>)", re.DOTALL
)
_OPTION = re.compile(r"(?P<tag><option\b[^>]*>)(?P<body>[^<]*)")
_DETAILS = re.compile(r"<details\b|</details>")
_ERROR_ID = "form-error"
Fields = Mapping[str, list[str]]


@dataclass(frozen=True, kw_only=True)
class Refusal:
    """A form that was sent to ``action`` with ``fields``, and why it failed. ``field`` is the API's name for one."""

    action: str
    fields: Fields
    message: Markup
    field: str
    status: int


class _Control:
    """An input, text area or selection."""

    def __init__(self, match: re.Match[str]) -> None:
        self.start, self.end = match.span()
        self.tag, self.body = match["tag"], match["body"] or ""
        self.kind = match["kind"] or _get_attribute(self.tag, "type") or "text"
        self.name = _get_attribute(self.tag, "name") or ""

    @property
    def value(self) -> str:
        """What a browser sends unless the user changes it."""
        if self.kind == "textarea":
            return normalize_newlines(html.unescape(self.body)).removeprefix("\n")
        if self.kind == "select":
            options = list(_OPTION.finditer(self.body))
            return _get_option_value(next((each for each in options if " selected" in each["tag"]), options[0]))
        return re.sub(r"[\r\n]", "", _get_attribute(self.tag, "value") or "")

    def fill(self, value: str, attributes: str) -> str:
        """Return the control's HTML with another value and further attributes. A password is never sent back."""
        tag = f"{self.tag[:-1]}{attributes}>"
        match self.kind:
            case "textarea":
                return f"{tag}\n{escape(value)}</textarea>"
            case "select":
                options = (
                    _set_flag(each["tag"], "selected", is_set=_get_option_value(each) == value) + each["body"]
                    for each in _OPTION.finditer(self.body)
                )
                return f"{tag}{'</option>'.join(options)}</option></select>"
            case "radio" | "checkbox":
                return _set_flag(tag, "checked", is_set=self.value == value)
            case "password":
                return tag
        return re.sub(r'\svalue="[^"]*"', "", tag)[:-1] + f' value="{escape(value)}">'


def normalize_newlines(text: str) -> str:
    """Return a text as a text area holds it."""
    return re.sub(r"\r\n?", "\n", text)


def drop_unedited(fields: Fields) -> dict[str, list[str]]:
    """Return the fields of a sent form, without the added ones and those that an edit form showed like this."""
    shown = "".join(fields.get(SHOWN, ())).split()
    return {
        name: values
        for name, values in fields.items()
        if name not in {KEY, PAGE, SHOWN} and _digest(name, values[0]) not in shown
    }


def add_fields(page: str, place: str, now: int | None) -> str:
    """Add the hidden fields to each form that changes something.

    ``now`` is in epoch seconds, or None for a live block. Its viewers share it, so their scripts supply the keys.
    """

    def add(form: re.Match[str]) -> str:
        if _get_attribute(form["tag"], "method") != "post":
            return form[0]
        added = {KEY: "", PAGE: ""} if now is None else {KEY: f"{now}.{secrets.token_hex(16)}", PAGE: place}
        if f'name="{VERSION}"' in form["body"]:
            shown = (each for each in _iter_controls(form["body"]) if each.kind not in {"hidden", "radio", "checkbox"})
            added[SHOWN] = " ".join(_digest(each.name, each.value) for each in shown)
        return f"{_add_id(form['tag'], form['body'])}{form['body']}{_hide(added)}</form>"

    return _FORM.sub(add, page)


def _add_id(tag: str, body: str) -> str:
    """Identify a form by its action and subject, so that a live update never turns it into another one."""
    if _get_attribute(tag, "id"):
        return tag
    subject = "".join(each.value for each in _iter_controls(body) if (each.kind, each.name) == ("hidden", "name"))
    return f'{tag[:-1]} id="form-{_digest(_get_attribute(tag, "action") or "", subject)}">'


def show_refusal(page: str, place: str, refusal: Refusal) -> str | None:
    """Put the input and the error into the form that was refused. Return None if there is none to type into."""
    for form in _FORM.finditer(page):
        controls = list(_iter_controls(form["body"]))
        visible = [each for each in controls if each.kind != "hidden" and each.name]
        if visible and _is_refused(form["tag"], controls, refusal):
            body = _fill(form["body"], visible, refusal)
            if _get_attribute(form["tag"], "method") != "post":
                body += _hide({PAGE: place})
            return f"{_open_details(page[: form.start()])}{form['tag']}{body}</form>{page[form.end() :]}"
    return None


def _is_refused(tag: str, controls: list[_Control], refusal: Refusal) -> bool:
    """Return whether this is the form that was sent. Those with the same action differ in their hidden fields."""
    fixed = (each for each in controls if each.kind == "hidden" and each.name not in {KEY, PAGE, SHOWN, VERSION})
    if (action := _get_attribute(tag, "action")) is None:
        return all(each.name in refusal.fields for each in controls if each.name)
    return action == refusal.action and all(refusal.fields.get(each.name) == [each.value] for each in fixed)


def _fill(body: str, controls: list[_Control], refusal: Refusal) -> str:
    wrong = _find_wrong(controls, refusal)
    at = 0 if wrong is None else _find_end_of_label(body, wrong)
    changes = [(at, at, f'<span id="{_ERROR_ID}" class="field-error" role="alert">{refusal.message}</span>')]
    for control in controls:
        attributes = f' aria-invalid="true" aria-describedby="{_ERROR_ID}"' if control is wrong else ""
        attributes += " autofocus" if control is (wrong or controls[0]) else ""
        unsent = "" if control.kind in {"radio", "checkbox"} else control.value
        filled = control.fill(refusal.fields.get(control.name, [unsent])[0], attributes)
        changes.append((control.start, control.end, filled))
    for start, end, text in sorted(changes, reverse=True):
        body = body[:start] + text + body[end:]
    return body


def _find_wrong(controls: list[_Control], refusal: Refusal) -> _Control | None:
    """Return the control that the error names, or whose value it quotes, or the only one."""
    parts = re.split(r"\W+", refusal.field)
    named = (each for each in controls if each.name in parts)
    message = refusal.message.unescape()
    quoted = (each for each in controls if any(repr(value) in message for value in refusal.fields.get(each.name, ())))
    return next(named, None) or next(quoted, controls[0] if len(controls) == 1 else None)


def _find_end_of_label(body: str, control: _Control) -> int:
    """Return the position after the control and what labels it. Inside a label, the error would become its name."""
    for name in ("fieldset", "label"):
        if body.rfind(f"<{name}", 0, control.start) > body.rfind(f"</{name}>", 0, control.start):
            return body.index(f"</{name}>", control.end) + len(f"</{name}>")
    return control.end


def _open_details(before: str) -> str:
    """Open the collapsed sections that are not closed at the end of this part of a page."""
    ends: list[int] = []
    for match in _DETAILS.finditer(before):
        ends = ends[:-1] if match[0] == "</details>" else [*ends, match.end()]
    for end in reversed(ends):
        before = f"{before[:end]} open{before[end:]}"
    return before


def _iter_controls(body: str) -> Iterator[_Control]:
    return map(_Control, _CONTROL.finditer(body))


def _get_attribute(tag: str, name: str) -> str | None:
    match = re.search(rf'\s{name}="([^"]*)"', tag)
    return match and html.unescape(match[1])


def _get_option_value(option: re.Match[str]) -> str:
    value = _get_attribute(option["tag"], "value")
    return html.unescape(option["body"]) if value is None else value


def _set_flag(tag: str, name: str, *, is_set: bool) -> str:
    return re.sub(rf"\s{name}(?=[\s>])", "", tag)[:-1] + (f" {name}>" if is_set else ">")


def _hide(fields: Mapping[str, str]) -> str:
    return "".join(f'<input type="hidden" name="{name}" value="{escape(value)}">' for name, value in fields.items())


def _digest(name: str, value: str) -> str:
    return hashlib.sha256(f"{name}={value}".encode(errors="replace")).hexdigest()[:16]
