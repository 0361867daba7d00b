// The entry point: shows the login page or the dashboard. docs/internals/interfaces.md has the code map.

import { connect } from "./live/connection.js";
import { useStore } from "./live/store.js";
import { Frame } from "./pages/frame.js";
import { CodePage, CommandLinePage, LoginPage } from "./pages/login.js";
import { execute, isLoggedOut, logIn, messageOf, read } from "./tree/client.js";
import { commandLineRequest, finishSignOn, hasReturned } from "./tree/sign-on.js";
import { restoreTheme } from "./ui/theme.js";
import { h, render } from "./vendor/preact.js";

const LOGIN_PREFIX = "#login=";

function App() {
  return useStore(isLoggedOut) ? h(LoginPage, { reason: "Your session has ended." }) : h(Frame, {});
}

/** Exchanges the code of a login URL for a session cookie. Returns the error message if that fails. */
async function redeemLoginCode() {
  if (!location.hash.startsWith(LOGIN_PREFIX)) return undefined;
  const code = location.hash.slice(LOGIN_PREFIX.length);
  history.replaceState(null, "", "/");
  return logIn(code).then(() => undefined, messageOf);
}

/** Sends a browser that has come from a VM's private name back there, with a pass. @param {string} request */
async function returnToName(request) {
  // The fragment of the name's URL comes last, and is not encoded.
  const [parameters, ...fragment] = request.split("#");
  const given = new URLSearchParams(parameters);
  // Anyone can make such a link, so its values must stay single words.
  const [host, port, browser, back] = ["visit", "port", "browser", "back"].map((key) =>
    (given.get(key) ?? "").replace(/[^\w.-]/g, ""));
  try {
    const url = await execute({ path: "login", line: `visit host=${host} port=${port} browser=${browser}` });
    location.replace([`${url.trim()}&back=${back}`, ...fragment].join("#"));
    return null;
  } catch (error) {
    // The link from `blixard dashboard` opens another tab.
    addEventListener("focus", () => returnToName(request), { once: true });
    return h(LoginPage, { reason: isLoggedOut.value ? `Log in to open ${host}.` : messageOf(error) });
  }
}

/** @param {string} code */
function returnToCommandLine(code) {
  const port = Number(commandLineRequest()?.get("port"));
  if (!port) return h(CodePage, { code });
  location.replace(`http://127.0.0.1:${port}/${code}`);
  return null;
}

async function start() {
  try {
    const code = hasReturned() && await finishSignOn();
    if (code) return returnToCommandLine(code);
  } catch (error) {
    return h(commandLineRequest() ? CommandLinePage : LoginPage, { reason: messageOf(error) });
  }
  if (commandLineRequest()) return h(CommandLinePage, null);
  if (location.hash.startsWith("#visit=")) return returnToName(location.hash.slice(1));
  const loginError = await redeemLoginCode();
  try {
    await Promise.all([read("me"), connect()]);
    // An earlier session may be another user's, so it does not silently replace a failed login.
    return loginError ? h(LoginPage, { reason: loginError, hasSession: true }) : h(App, {});
  } catch (error) {
    return h(LoginPage, { reason: loginError ?? (isLoggedOut.value ? undefined : messageOf(error)) });
  }
}

// A login URL that is pasted into an open tab changes only the fragment, which does not load the page again.
addEventListener("hashchange", () => {
  if (location.hash.startsWith(LOGIN_PREFIX) || commandLineRequest()) location.reload();
});
restoreTheme();
render(await start(), document.getElementById("app") ?? document.body);
