// Requests to the node, and the dialog that confirms a change.
// The token travels in a header and changes are sent as JSON, so another site cannot make the browser send either.

const ROWS_SHOWN = 50;

const credentials = () => (token ? { Authorization: `Bearer ${token}` } : {});
const errorOf = (answer) => answer.error || `HTTP ${answer.status}`;

// Sends a request and returns the JSON response, with `ok` and `status` added. Prompts for a token if one is missing.
async function talk(path, body) {
  try {
    const sent = token, headers = { ...credentials(), ...(body ? { "Content-Type": "application/json" } : {}) };
    const answer = await fetch(path, { method: body ? "POST" : "GET", headers, body: body && JSON.stringify(body), cache: "no-store" });
    if (answer.status === 401) unauthorized(sent);
    return { ...(await answer.json()), ok: answer.ok, status: answer.status };
  } catch { return { ok: false, status: 0, error: `This node does not answer.${body ? " It may be done or not: look before you repeat it." : ""}` }; }
}

// Returns the rows of a table for one page of a listing. `match` is the text that was searched for, and `none` has the
// title and the hint of an empty table.
function listedRows(answer, rows, { columns, match, none }) {
  if (!answer.ok) return [emptyRow(columns, "This list is not available", errorOf(answer))];
  if (answer.next) return [...rows, noteRow(columns, "There are more: find them by name.")];
  return rows.length ? rows : [match ? emptyRow(columns, "None with this text") : emptyRow(columns, ...none)];
}

// ---- changes ----
let submit = null;

// Opens the dialog. `run(values)` returns a result of `talk`; `done(answer)` returns what to show next, or nothing to close.
// `shown` are elements above the fields. `after(answer)` is called once the change is made.
function askToChange({ title, note, shown = [], fields = [], button, run, done = () => null, after = () => null }) {
  $("change-title").textContent = visible(title);
  $("change-note").textContent = visible(note || "");
  $("change-error").textContent = "";
  const inputs = fields.map(({ name, label, options, tag = options ? "select" : "input", value = options?.[0][0] ?? "", ...more }) => {
    const input = el(tag, { name, ...more });
    for (const [choice, text] of options ?? []) input.append(new Option(visible(text), choice));
    input.value = value;
    return el("label", {}, label, input);
  });
  fill("change-fields", [...shown, ...inputs]);
  $("change-do").textContent = button;
  $("change-do").hidden = false;
  $("change-cancel").textContent = "Cancel";
  $("change-do").disabled = false;
  const mine = submit = async () => {
    const values = Object.fromEntries(new FormData($("change-form")));
    $("change-do").disabled = true;
    $("change-do").textContent = "Working…";
    const answer = await run(values);
    if (mine !== submit) return;  // the dialog is about another change by now
    $("change-do").textContent = button;
    $("change-do").disabled = false;
    if (!answer.ok) { $("change-error").textContent = visible(errorOf(answer)); return; }
    const result = done(answer);
    if (result?.length) {
      $("change-note").textContent = "";
      $("change-error").textContent = "";
      fill("change-fields", result);
      $("change-do").hidden = true;
      $("change-cancel").textContent = "Close";
      $("change-cancel").focus({ preventScroll: true });
    } else closeChange();
    after(answer);
  };
  if (!$("change").open) $("change").showModal();
  (inputs[0]?.control ?? $("change-cancel")).focus({ preventScroll: true });
}
// Opens the dialog with nothing to confirm.
function showInDialog(options) {
  askToChange({ ...options, button: "", run: () => ({ ok: true }) });
  $("change-do").hidden = true;
  setText($("change-cancel"), "Close");
}
const warningsOf = (answer) => (answer.warnings || []).map((text) => el("p", {}, "Done, but ", ...withCode(text), "."));

function closeChange() {
  $("change").close();
  $("change-fields").replaceChildren();  // remove passwords from the page
}
$("change-form").addEventListener("submit", (event) => { event.preventDefault(); submit(); });
$("change-cancel").addEventListener("click", closeChange);
$("change").addEventListener("close", () => { if (!$("change").open) closeChange(); });  // closed by Escape; the event fires late
