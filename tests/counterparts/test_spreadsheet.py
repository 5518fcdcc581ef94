"""The dashboard's CSV export, as LibreOffice Calc reads it."""

import json
import subprocess
from xml.etree import ElementTree as ET

import pytest

from blixard.server.dashboard.pages.jobs_export import COLUMNS
from tests.support.pages import COMMAND, UI
from tests.unit.server.api.harness import open_api
from tests.waiting import PATIENCE

TABLE, TEXT = (f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("table", "text"))
PLAIN = ("Größe 報告", 'a, "b"', "a;b")
FORMULAS = ("=1+1", "+1+1", "-1+1", "@SUM(1)", "a;=1+1;", 'a;"=1+1', 'a",=1+1', '";=1+1;"')
ARGUMENTS = ["é" * 400, "x;=1+1\n=1+1\t=1+1"]


@pytest.fixture(scope="module")
def profile(tmp_path_factory):
    """LibreOffice's settings, whose creation takes most of its first run."""
    return tmp_path_factory.mktemp("libreoffice").as_uri()


def open_in_calc(path, separator, profile):
    """Return the rows of cells that Calc makes of a file, with its defaults for all but the separator."""
    options = [f"-env:UserInstallation={profile}", "--headless", f"--infilter=CSV:{ord(separator)},34,76"]
    command = ["soffice", *options, "--convert-to", "fods", "--outdir", path.parent, path]
    subprocess.run(command, check=True, capture_output=True, timeout=PATIENCE * 2)
    rows = ET.parse(path.with_suffix(".fods")).iter(f"{TABLE}table-row")
    return [[cell for cell in row for _ in range(int(cell.get(f"{TABLE}number-columns-repeated", 1)))] for row in rows]


def get_text(cell):
    return "\n".join("".join(line.itertext()) for line in cell.iter(f"{TEXT}p"))


@pytest.mark.parametrize("separator", [",", ";"])
async def test_calc_reads_an_export_and_evaluates_nothing(tmp_path, profile, separator):
    async with open_api(tmp_path) as api:
        for name in (*FORMULAS, *PLAIN):
            payload = COMMAND | {"argv": ["echo", *ARGUMENTS]}
            await api.submit(name=name, queue=name, tags=[name, "two words"], payload=payload)
        export = (await api.client.get(f"{UI}jobs/all/export")).content
    (tmp_path / "jobs.csv").write_bytes(export + b"=2+2\r\n")  # The last row shows that formulas would be found.

    rows = open_in_calc(tmp_path / "jobs.csv", separator, profile)

    assert [formula for row in rows for cell in row if (formula := cell.get(f"{TABLE}formula"))] == ["of:=2+2"]
    if separator == ";":  # Calc then splits no row into its columns.
        assert PLAIN[0] in "".join(get_text(cell) for row in rows for cell in row)
        return
    header, *jobs, _ = ([get_text(cell) for cell in row] for row in rows)
    assert header == list(COLUMNS)
    assert len(jobs) == len(PLAIN) + len(FORMULAS)
    for name, cells in zip(reversed(PLAIN), jobs, strict=False):
        job = dict(zip(header, cells, strict=True))
        assert (job["name"], json.loads(job["tags"])) == (name, [name, "two words"])
        assert json.loads(job["arguments"])[:2] == ["echo", ARGUMENTS[0]]
