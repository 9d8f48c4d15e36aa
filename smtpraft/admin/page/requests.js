// Requests to the node, the token, and the dialog that confirms a change.
// The token travels in a header and changes are sent as JSON, so another site cannot make the browser send either.

let token = sessionStorage.getItem("smtpraft-token") || "";
let mayOperate = false;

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
async function learnRole() {
  const answer = await talk("/v1/operator");
  if (answer.status) mayOperate = answer.ok;
  $("operate").hidden = answer.status !== 403;
  followRole();
  if (answer.status !== 401) loadEvents();
}
// Fetches what only an operator may see, or takes it off the page.
function followRole() {
  if (!mayOperate) fetchedEvents = fetchedEvents.filter((event) => event.kind !== "change");
  followRevision();
  if (search?.results.length) drawResults();
  loadSenders();
}

// ---- the token ----
function login() {
  if (!$("login").open) $("login").showModal();
}
function unauthorized(sent) {
  if (sent !== token) return;  // the answer to an earlier token
  if (token) $("login-error").textContent = "This node does not accept that token.";
  token = "";
  mayOperate = false;
  sessionStorage.removeItem("smtpraft-token");
  followRole();
  login();
}
// Calls `accepted` once the node has accepted the token in the dialog. A wrong token leaves the previous one in use.
async function tryToken(accepted) {
  const given = $("token").value.trim();
  let error = "This node does not accept that token.";
  if (/^[ -~]+$/.test(given)) {  // other characters cannot be sent in a header
    try {
      const answer = await fetch("/v1/operator", { headers: { Authorization: `Bearer ${given}` }, cache: "no-store" });
      if (answer.status !== 401) error = "";
    } catch { error = "This node does not answer."; }
  }
  $("login-error").textContent = error;
  if (error) { $("token").select(); return; }
  token = given;
  sessionStorage.setItem("smtpraft-token", token);
  $("token").value = "";
  $("login").close();
  accepted();
}

// ---- changes ----
let submit = null;

// Opens the dialog. `run(values)` returns a result of `talk`; `done(answer)` returns what to show next, or nothing to close.
// `after()` is called once the change is made.
function askToChange({ title, note, fields = [], button, run, done = () => null, after = () => null }) {
  $("change-title").textContent = visible(title);
  $("change-note").textContent = visible(note || "");
  $("change-error").textContent = "";
  const inputs = fields.map(({ name, label, options, tag = options ? "select" : "input", value = options?.[0][0] ?? "", ...more }) => {
    const input = el(tag, { name, ...more });
    for (const [choice, text] of options ?? []) input.append(new Option(visible(text), choice));
    input.value = value;
    return el("label", {}, label, input);
  });
  fill("change-fields", inputs);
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
    if (result) {
      $("change-note").textContent = "";
      $("change-error").textContent = "";
      fill("change-fields", result);
      $("change-do").hidden = true;
      $("change-cancel").textContent = "Close";
      $("change-cancel").focus({ preventScroll: true });
    } else closeChange();
    after();
    loadEvents();
  };
  $("change").showModal();
}
function closeChange() {
  $("change").close();
  $("change-fields").replaceChildren();  // remove passwords from the page
}
$("change-form").addEventListener("submit", (event) => { event.preventDefault(); submit(); });
$("change-cancel").addEventListener("click", closeChange);
$("change").addEventListener("close", () => { if (!$("change").open) closeChange(); });  // closed by Escape; the event fires late
