// Requests to the node, and the dialog that confirms a change.
// The token travels in a header and changes are sent as JSON, so another site cannot make the browser send either.

const ROWS_SHOWN = 50;
const ANSWER_MS = 120000;  // longer than any route of the page may take; a dialog stays until then
const NO_MAJORITY = "This node reaches no majority of the nodes, so it cannot show this now. Status says which nodes are missing.";

const credentials = () => (token ? { Authorization: `Bearer ${token}` } : {});
// The node writes its errors for a terminal, with commands between backticks.
const errorOf = (answer) => answer.error?.replace(/`([^`]+)`/g, "“$1”") || `HTTP ${answer.status}`;

// Sends a request and returns the JSON response, with `ok` and `status` added. Prompts for a token if one is missing.
async function talk(path, body) {
  try {
    const sent = token, headers = { ...credentials(), ...(body ? { "Content-Type": "application/json" } : {}) };
    const answer = await fetch(path, { method: body ? "POST" : "GET", headers, body: body && JSON.stringify(body), cache: "no-store", signal: AbortSignal.timeout(ANSWER_MS) });
    if (answer.status === 401) unauthorized(sent);
    const content = await answer.json();
    if (!body && content.code === "not-replicated") content.error = NO_MAJORITY;
    return { ...content, ok: answer.ok, status: answer.status };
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
let isWorking = false;  // a change is sent and not answered. It cannot be cancelled, so the dialog stays for its result

// Opens the dialog. `run(values)` returns a result of `talk`; `done(answer)` returns what to show next, or nothing to close.
// `shown` are elements above the fields. `after(answer)` is called once the change is made.
function askToChange({ title, note, shown = [], fields = [], button, run, done = () => null, after = () => null }) {
  $("change-title").textContent = visible(title);
  fill("change-note", note ? [el("span", {}, ...withCode(note))] : []);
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
  setWorking(false);
  const mine = submit = async () => {
    const values = Object.fromEntries(new FormData($("change-form"))), focused = document.activeElement;
    for (const { name, inputmode } of fields) if (inputmode === "email") values[name] = withoutName(values[name]);
    const blank = fields.find((field) => "required" in field && field.type !== "password" && !values[field.name].trim());
    setWorking(true);
    $("change-do").textContent = "Working…";
    const answer = blank ? { ok: false, error: `Fill in “${blank.label}”.` } : await run(values);
    if (mine !== submit) return;  // the dialog is about another change by now
    $("change-do").textContent = button;
    setWorking(false);
    if (!answer.ok) {
      $("change-error").textContent = visible(errorOf(answer));
      (focused.closest("#change-form") ? focused : $("change-cancel")).focus({ preventScroll: true });
      return;
    }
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
function setWorking(isOn) {
  isWorking = $("change-do").disabled = $("change-cancel").disabled = isOn;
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
$("change").addEventListener("cancel", (event) => { if (isWorking) event.preventDefault(); });
// A second Escape, or Back, closes it all the same. The event fires late.
$("change").addEventListener("close", () => {
  if ($("change").open) return;
  if (isWorking && caller) $("change").showModal(); else closeChange();
});
