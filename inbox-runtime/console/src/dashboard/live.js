// Refreshes the content every few seconds, and marks it when it is old. The page also works without this script, but
// must then be reloaded.
const main = document.querySelector("main");
const header = document.querySelector("header");
const notice = document.getElementById("stale");
const isLive = () => main.hasAttribute("data-live");
let isEdited = false;
let readAt = new Date();
// Why the last refresh failed, or `null`.
let failure = null;

// The second click of a double click would repeat the action, or hit whichever button the next page has in its place.
addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});

// The box in a table's heading selects all of its rows, and shows whether they are.
main.addEventListener("input", ({ target }) => {
  const list = target.closest(".selectable");
  if (!list) {
    isEdited = true;
    return;
  }
  const [all, ...rows] = list.querySelectorAll(".select input");
  if (target === all) rows.forEach((row) => (row.checked = all.checked));
  all.checked = rows.every((row) => row.checked);
  all.indeterminate = !all.checked && rows.some((row) => row.checked);
});

// Do not replace the content while the user is typing, has selected text or rows, or is about to act on a row.
// A touch screen keeps `:hover` after a tap.
const isPointing = () => matchMedia("(hover)").matches && main.querySelector("td.select:hover, tbody button:hover");
const isInUse = () => isEdited || !getSelection().isCollapsed || isPointing() || main.querySelector(":focus-visible, .select :checked");

function update(element, next) {
  if (next.innerHTML === element.innerHTML) return;
  const boxes = () => [...element.querySelectorAll(".scroll, pre")];
  const positions = boxes().map((box) => [box.scrollLeft, box.scrollTop]);
  element.replaceChildren(...next.childNodes);
  boxes().forEach((box, index) => box.scrollTo(...(positions[index] ?? [0, 0])));
}

function markIfOld() {
  const isOld = failure !== null || new Date() - readAt > (isLive() ? 10000 : 60000);
  const delay = isInUse() ? "It waits while you use it. Clear the selection, or click elsewhere." : "The server has not responded yet.";
  const text = `Not updated since ${readAt.toLocaleTimeString()}. ${failure ?? (isLive() ? delay : "")}`;
  const reason = notice.firstElementChild;
  // A screen reader announces each change.
  if (isOld && reason.textContent !== text) reason.textContent = text;
  notice.hidden = !isOld;
  document.body.classList.toggle("stale", isOld);
}

// Returns why the content could not be read, or `null`.
async function read() {
  // The dashboard redirects only after an action, so a redirect leads to a proxy's login.
  const response = await fetch(location.href, { redirect: "manual", signal: AbortSignal.timeout(20000) });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const next = page.querySelector("body[data-inbox] > main");
  if (!next) {
    const isLogin = response.ok || response.type === "opaqueredirect" || [401, 403].includes(response.status);
    return isLogin ? "Reload it to log in again." : `The server responded with status ${response.status}.`;
  }
  const error = next.querySelector("#error");
  if (error && !main.querySelector("#error")) return `The server says: ${error.textContent}.`;
  document.title = page.title;
  if (!header.querySelector(":focus-visible")) update(header, page.querySelector("header"));
  if (isInUse() && next.innerHTML !== main.innerHTML) return null;
  main.toggleAttribute("data-live", next.hasAttribute("data-live"));
  update(main, next);
  readAt = new Date();
  return null;
}

async function refresh() {
  if (!document.hidden) failure = await read().catch(() => "The server is not responding.");
  markIfOld();
  if (isLive()) setTimeout(refresh, 3000);
}

if (notice) {
  setInterval(markIfOld, 1000);
  document.addEventListener("visibilitychange", markIfOld);
  if (isLive()) setTimeout(refresh, 1500);
}
