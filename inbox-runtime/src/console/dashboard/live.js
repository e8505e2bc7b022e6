// Refreshes the content every few seconds. The page also works without this script, but must then be reloaded.
const main = document.querySelector("main[data-live]");
let isEdited = false;
main?.addEventListener("input", () => (isEdited = true));

// Do not replace the content while the user is typing, selecting text or about to press a button.
const isInUse = () => isEdited || !getSelection().isCollapsed || main.querySelector(":focus, tbody button:hover");

async function refresh() {
  try {
    if (!document.hidden && !isInUse()) {
      const response = await fetch(location.href, { signal: AbortSignal.timeout(20000) });
      const next = new DOMParser().parseFromString(await response.text(), "text/html").querySelector("main[data-live]");
      if (next.innerHTML !== main.innerHTML && !isInUse()) main.replaceChildren(...next.childNodes);
      document.getElementById("stale").hidden = true;
    }
  } catch {
    document.getElementById("stale").hidden = false;
  }
  setTimeout(refresh, 3000);
}
if (main) setTimeout(refresh, 1500);
