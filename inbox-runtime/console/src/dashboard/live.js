// Refreshes the content every few seconds. The page also works without this script, but must then be reloaded.
const main = document.querySelector("main[data-live]");
const header = document.querySelector("header");
let isEdited = false;

// The box in a table's heading selects all of its rows, and shows whether they are.
main?.addEventListener("input", ({ target }) => {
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
  if (next.innerHTML !== element.innerHTML) element.replaceChildren(...next.childNodes);
}

async function refresh() {
  try {
    if (!document.hidden) {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(20000) });
      const page = new DOMParser().parseFromString(await response.text(), "text/html");
      const next = page.querySelector("main[data-live]");
      if (!next) throw new Error(response.statusText);
      document.title = page.title;
      if (!header.querySelector(":focus-visible")) update(header, page.querySelector("header"));
      if (!isInUse()) update(main, next);
      document.getElementById("stale").hidden = true;
    }
  } catch {
    document.getElementById("stale").hidden = false;
  }
  setTimeout(refresh, 3000);
}
if (main) setTimeout(refresh, 1500);
