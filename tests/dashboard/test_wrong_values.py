"""Every field of every form gets text of the wrong type, depth and size."""

import itertools

import pytest

from tests.dashboard.full_store import LAST, open_all, open_full_store, path_of
from tests.support.wrong_values import LONG, TEXT_VALUES, choose_cases, no_network  # noqa: F401 -- a fixture

MAX_URL_TEXT = 5_000


@pytest.mark.usefixtures("no_network")
async def test_a_form_accepts_a_wrong_value_or_refuses_it(tmp_path):
    async with open_full_store(tmp_path) as store:
        visitor = await store.log_in("owner")
        forms = {
            (form.method, path_of(form.route)): form for page in await open_all(store, visitor) for form in page.forms
        }
        fields = [(form, name) for form in forms.values() for name in form.fields if not name.startswith("_")]
        cases = choose_cases(list(itertools.product(fields, TEXT_VALUES)), 60)
        faults = []
        for number, ((form, name), value) in enumerate(cases):
            if form.url.endswith(LAST):  # It would end the session, or remove what other forms need.
                continue
            text = TEXT_VALUES[value][: MAX_URL_TEXT if form.method == "GET" else 3 * LONG]
            key = {"_key": f"{form.fields['_key'][0][:-6]}{number:06}"} if form.method == "POST" else {}
            page = await visitor.submit(form, **store.complete(form) | key | {name: text})
            if page.status == 500:
                faults.append(f"{path_of(form.route)} {name}: {value}")
        assert not faults, "\n".join(faults)
