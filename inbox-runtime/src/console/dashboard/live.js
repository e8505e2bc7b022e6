// Renews the content every few seconds. Without this the page is the same, and needs a reload.
const main = document.querySelector("main[data-live]");
let isEdited = false;
main?.addEventListener("input", () => (isEdited = true));

// Nothing moves under somebody who types, selects text, or is about to press a button.
const isInUse = () => isEdited || !getSelection().isCollapsed || main.querySelector(":focus, tbody button:hover");

async function renew() {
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
  setTimeout(renew, 3000);
}
if (main) setTimeout(renew, 1500);
