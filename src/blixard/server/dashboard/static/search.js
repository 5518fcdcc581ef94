// The search and the filter's suggestions on the job list. This script runs after dashboard.js, and uses its functions.
"use strict";

// A search fills the page in slices. Each response has the rows so far, and a form that requests the next slice.
const SEARCH_RETRY = 1000, SEARCH_TIMEOUT = 30000;
let searching = null;

async function fetchSlice(form, stopped) {
  const address = `${form.action}?${new URLSearchParams(new FormData(form))}`;
  const response = await fetch(address, { signal: AbortSignal.any([stopped, AbortSignal.timeout(SEARCH_TIMEOUT)]) });
  if (response.status > 500 || response.status === 429) throw new Error(response.statusText);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!page.getElementById("job-filter")) {  // A login form or an error, which a retry would not fix.
    searching.abort();
    return location.assign(address);
  }
  await htmx.swap({ target: live, sourceElement: live, text: page.getElementById("live").innerHTML, swap: "innerMorph" });
  noteChange();
}

async function search() {
  searching = new AbortController();
  const { signal } = searching;
  live.classList.add("is-searching");
  while (!signal.aborted && document.forms.search) {
    try {
      await fetchSlice(document.forms.search, signal);
    } catch {
      sayStale(!signal.aborted);
      await new Promise((resolve) => setTimeout(resolve, SEARCH_RETRY));
    }
  }
}

if (document.forms.search) {
  live.addEventListener("submit", (event) => {
    if (event.target !== document.forms.search) return;
    event.preventDefault();
    searching.abort();
    live.classList.remove("is-searching");
    if (event.submitter.name !== "stop") search();
  });
  search();
}

// Words and values for the filter.
const filterBox = document.querySelector("input[data-suggest]");
let asked = 0;
filterBox?.addEventListener("input", () => {
  const mine = ++asked, text = filterBox.value;
  setTimeout(async () => {
    if (mine !== asked) return;
    const answer = await fetch(`${filterBox.dataset.suggest}?filter=${encodeURIComponent(text)}`).catch(() => null);
    if (!answer?.ok || mine !== asked) return;
    filterBox.list.replaceChildren(...(await answer.json()).map((words) => new Option("", words)));
  }, 120);
});
