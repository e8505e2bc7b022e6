
// Shows the values of the step under the mouse or finger in every chart, and keeps showing them after a refresh.
let pointedStep;
function markPointedStep() {
  for (const step of document.querySelectorAll("[data-step]")) step.classList.toggle("pointed", step.dataset.step === pointedStep);
}
for (const type of ["pointerdown", "pointermove"]) {
  addEventListener(type, (event) => {
    // The target of a touch remains the element where it began.
    pointedStep = document.elementFromPoint(event.clientX, event.clientY)?.dataset.step;
    markPointedStep();
  });
}
new MutationObserver(markPointedStep).observe(document.body, { childList: true, subtree: true });
