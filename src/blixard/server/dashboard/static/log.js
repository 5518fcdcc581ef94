// The output of a job. More lines come when one scrolls to either end, and while the job writes.
"use strict";

const LINES = 1000, PARTS = 8, LOG_WAIT = 1000, NEAR = 600;
const wait = (time) => new Promise((resolve) => setTimeout(resolve, time));
const two = (number) => String(number).padStart(2, "0");

// Without this script, times are those of UTC.
function tellClocks(part) {
  for (const link of part.querySelectorAll("a[data-at]")) {
    const moment = new Date(Number(link.dataset.at));
    link.textContent = [moment.getHours(), moment.getMinutes(), moment.getSeconds()].map(two).join(":");
  }
}

class Log {
  constructor(box) {
    this.box = box;
    this.first = box.firstElementChild;
    this.last = box.lastElementChild;
    this.isSearch = !box.dataset.lines.endsWith("find=");
    this.passed = []; // The parts of a search that were scrolled past. It cannot be read backward.
    this.searched = 0;
    tellClocks(box);
    if ("atEnd" in box.dataset) box.scrollTop = box.scrollHeight;
    box.addEventListener("scroll", () => this.fill());
    this.fill();
    this.follow();
  }

  isAtEnd() { return this.box.scrollHeight - this.box.scrollTop - this.box.clientHeight < 40; }

  async load(place) {
    const answer = await fetch(`${this.box.dataset.lines}&attempt=${this.box.dataset.attempt}&${place}`);
    if (!answer.ok) throw new Error(answer.statusText);
    // A document made in this way runs no scripts, and the server has escaped all text of the job.
    const part = new DOMParser().parseFromString(await answer.text(), "text/html").querySelector("ol");
    tellClocks(part);
    return document.adoptNode(part);
  }

  // One request at a time. Both ends are looked at again after each, since a part may be short.
  async fill() {
    if (this.isBusy) return;
    this.isBusy = true;
    try {
      while (this.box.isConnected && !document.hidden) {
        const { scrollTop, scrollHeight, clientHeight } = this.box;
        if (scrollHeight - scrollTop - clientHeight < NEAR && !("ends" in this.last.dataset)) await this.addLater();
        else if (scrollTop < NEAR && !("begins" in this.first.dataset)) await this.addEarlier();
        else break;
      }
    } catch { /* the next scroll tries again */ }
    this.isBusy = false;
  }

  async addLater() {
    const part = await this.load(`from=${this.last.dataset.behind}`);
    const isAtEnd = this.isAtEnd() && !this.isSearch;
    // A line that was still being written comes again.
    if (part.firstElementChild && this.last.lastElementChild?.id === part.firstElementChild.id) this.last.lastElementChild.remove();
    if (this.last.childElementCount + part.childElementCount <= LINES) {
      this.last.append(...part.children);
      Object.assign(this.last.dataset, { behind: part.dataset.behind, size: part.dataset.size });
      for (const name of ["ends", "over"]) this.last.toggleAttribute(`data-${name}`, name in part.dataset);
    } else {
      this.box.append(part);
      this.last = part;
      if (this.box.childElementCount > PARTS) {
        const height = this.box.scrollHeight;
        this.first.remove();
        if (this.isSearch) this.passed.push(this.first);
        this.first = this.box.firstElementChild;
        delete this.first.dataset.begins;
        this.box.scrollTop -= height - this.box.scrollHeight;
      }
    }
    if (isAtEnd) this.box.scrollTop = this.box.scrollHeight;
    if (this.isSearch) this.tellFound();
  }

  async addEarlier() {
    const part = this.passed.pop() ?? await this.load(`before=${this.first.dataset.start}`), height = this.box.scrollHeight;
    this.box.prepend(part);
    this.first = part;
    this.box.scrollTop += this.box.scrollHeight - height;
    if (this.box.childElementCount > PARTS) {
      this.last.remove();
      this.last = this.box.lastElementChild;
      delete this.last.dataset.ends;
    }
  }

  tellFound() {
    const { behind, size } = this.last.dataset, isAll = "ends" in this.last.dataset;
    if (Number(behind) < this.searched) return;
    this.searched = Number(behind);
    const found = [...this.passed, ...this.box.children].reduce((sum, part) => sum + part.childElementCount, 0);
    const lines = `${found.toLocaleString("en")} ${found === 1 ? "line" : "lines"}`;
    const share = `in the first ${Math.floor(100 * behind / size)} % of the output`;
    document.getElementById("log-found").textContent = isAll ? `${lines}.` : `At least ${lines}: these are ${share}.`;
  }

  async follow() {
    while (this.box.isConnected) {
      if ("ends" in this.last.dataset) {
        if ("over" in this.last.dataset) return;
        if (!document.hidden && !this.isBusy) {
          this.isBusy = true;
          try { await this.addLater(); } catch { /* the next try is soon */ }
          this.isBusy = false;
        }
      }
      await wait(LOG_WAIT);
    }
  }
}

// A live update replaces the element when a new attempt begins.
const followed = new WeakSet();

function followLogs() {
  for (const box of document.querySelectorAll("div.log")) {
    if (!followed.has(box)) new Log(box);
    followed.add(box);
  }
  for (const zone of document.querySelectorAll("input[name=zone]")) zone.value = -new Date().getTimezoneOffset();
}

document.addEventListener("blixard:change", followLogs);
followLogs();
