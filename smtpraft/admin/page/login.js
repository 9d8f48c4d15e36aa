// The token, the login link, and the role of whoever uses the page. The node enforces roles; the page only hides what
// the node would refuse. An element with `data-needs` is shown from that role on.

const ROLES = ["read", "helpdesk", "operate"];  // on this page, each may do what the one before may
const TOKEN_KEY = "smtpraft-token";
const NOT_ACCEPTED = "This node does not accept that token. It may be mistyped, or revoked.";
const EXPIRED_TOKEN = "That token has expired. Ask for a new one.";
const OF_A_PROGRAM = "That token has the role outcomes or send. It is for a program, and cannot use this page.";

let token = sessionStorage.getItem(TOKEN_KEY) || "";
let caller = null;  // the answer of /v1/whoami; null while a token is needed
let drawnRole = "";  // the role for which data was fetched

const may = (role) => ROLES.indexOf(caller?.role) >= ROLES.indexOf(role);

// Returns the token in a login link, or else the text itself. Characters that no header can carry make it a wrong one.
function tokenIn(text) {
  const link = /#token=([^&]*)/.exec(text);
  const found = link ? new URLSearchParams(`token=${link[1].replaceAll("+", "%2B")}`).get("token") : text;
  return found.trim().replace(/[^ -~]/g, "?");
}
function keepToken(given) {
  token = given;
  sessionStorage.setItem(TOKEN_KEY, token);
}
// If the URL is a login link, keeps its token and puts `hash` in its place. True if it was one.
function takeLoginLink(hash) {
  if (!location.hash.startsWith("#token=")) return false;
  keepToken(tokenIn(location.hash));
  history.replaceState(null, "", location.pathname + hash);
  return true;
}

// Takes the answer of /v1/whoami. False if this caller cannot use the page.
function takeCaller(found) {
  if (!ROLES.includes(found.role)) { askForToken(OF_A_PROGRAM); return false; }
  if (drawnRole && drawnRole !== found.role) location.reload();  // nothing of the other role may stay on the page
  const isNew = !caller;
  caller = found;
  document.body.dataset.role = drawnRole = found.role;
  setText($("token-name"), found.name || (token ? "shared token" : ""));
  setText($("token-role"), found.role);
  $("log-out").hidden = !token;
  $("log-in").hidden = Boolean(token) || may("operate");
  if (isNew) {
    if (!location.hash && found.role === "helpdesk") history.replaceState(null, "", "#mail");
    showPanel();
  }
  return true;
}
function unauthorized(sent) {
  if (sent !== token) return;  // it is the answer to an earlier token
  askForToken(sent ? NOT_ACCEPTED : "");
  if (sent) problemWith(sent).then((problem) => { if (problem === EXPIRED_TOKEN) setText($("login-error"), problem); });
}
function askForToken(reason) {
  if (reason) setText($("login-error"), reason);
  token = "";
  caller = null;
  sessionStorage.removeItem(TOKEN_KEY);
  delete document.body.dataset.role;
  for (const id of ["change", "message"]) $(id).close();
  showPanel();
  openLogin();
}
function openLogin() {
  if (!$("login").open) $("login").showModal();
}
// Uses the token in the dialog once the node has accepted it. A wrong token leaves the previous one in use.
async function logIn() {
  const given = tokenIn($("token").value), error = await problemWith(given);
  setText($("login-error"), error);
  if (error) { $("token").select(); return; }
  keepToken(given);
  $("token").value = "";
  $("login").close();
  if (running) location.reload(); else run();
}
async function problemWith(given) {
  try {
    const answer = await fetch("/v1/whoami", { headers: { Authorization: `Bearer ${given}` }, cache: "no-store" }), found = await answer.json();
    if (answer.ok) return ROLES.includes(found.role) ? "" : OF_A_PROGRAM;
    if (found.code === "token-expired") return EXPIRED_TOKEN;
    return answer.status === 401 ? NOT_ACCEPTED : errorOf({ ...found, status: answer.status });
  } catch { return "This node does not answer."; }
}
// Asks before anything is forgotten: the browser's own question about unsaved text would come too late.
function askToLogOut() {
  if (!isEdited()) { logOut(); return; }
  askToChange({
    title: "Log out?", note: "Your changes of the document are not saved, and will be lost.", button: "Discard them and log out",
    run: () => ({ ok: true }), after: () => { startFrom(newest); logOut(); },
  });
}
function logOut() {
  sessionStorage.clear();
  history.replaceState(null, "", location.pathname);  // a search names people
  location.reload();
}

$("login-form").addEventListener("submit", (event) => { event.preventDefault(); logIn(); });
$("login").addEventListener("close", () => { if (!caller && !token) openLogin(); });  // there is nothing to see without a token
$("log-in").addEventListener("click", openLogin);
$("other-token").addEventListener("click", openLogin);
$("log-out").addEventListener("click", askToLogOut);
