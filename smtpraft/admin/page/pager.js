// The pager of a list. It stands above the rows, near the search for the keyboard, and stays in sight while they scroll.

// Fills the element `id`, and returns the function that draws it. `turnTo(page)` shows a page; the first is 1.
// A list without `canJump` reaches a page only from the one before it, so it has no field for a number, and no Last.
function makePager(id, { turnTo, canJump }) {
  const pager = $(id), table = pager.closest("section").querySelector("table");
  pager.append($("pager-parts").content.cloneNode(true));
  const number = pager.querySelector("input"), pageCountText = pager.querySelector("[data-pages]");
  if (!canJump) for (const one of pager.querySelectorAll("label, [data-turn=last]")) one.remove();
  let shown = { page: 1, pageCount: 1 };

  // `skipped` rows come before the `count` rows of this page. `total` is undefined if it is not known.
  function draw({ page, pageCount, skipped, count, total }) {
    shown = { page, pageCount };
    pager.hidden = pageCount === 1;
    const range = `${whole(skipped + 1)} to ${whole(skipped + count)}${total === undefined ? "" : ` of ${whole(total)}`}`;
    setText(pager.querySelector("[data-range]"), count ? range : "Nothing on this page");
    setText(pageCountText, `of ${whole(pageCount)}`);
    number.max = pageCount;
    if (document.activeElement !== number) number.value = page;
    // A button that is really disabled would lose the keyboard's focus.
    for (const one of pager.querySelectorAll("button")) one.ariaDisabled = String(pageAfter(one) === page);
  }
  const withinPages = (wanted) => Math.min(shown.pageCount, Math.max(1, Math.floor(wanted) || 1));
  const pageAfter = (one) => withinPages({ first: 1, previous: shown.page - 1, next: shown.page + 1, last: shown.pageCount }[one.dataset.turn]);
  // Another page opens at its beginning.
  async function turn(page) {
    number.value = shown.page = page;
    await turnTo(page);
    const hiddenPx = pager.getBoundingClientRect().bottom - table.getBoundingClientRect().top;
    if (hiddenPx > 0) scrollBy(0, -hiddenPx);
  }

  for (const one of pager.querySelectorAll("button")) one.addEventListener("click", () => turn(pageAfter(one)));
  number.addEventListener("change", () => turn(withinPages(number.valueAsNumber)));
  return draw;
}
