// The entry point: shows the login page or the dashboard. docs/internals/interfaces.md has the code map.

import { connect } from "./live/connection.js";
import { useStore } from "./live/store.js";
import { Frame } from "./pages/frame.js";
import { LoginPage } from "./pages/login.js";
import { isLoggedOut, logIn, messageOf, read } from "./tree/client.js";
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

async function start() {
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
  if (location.hash.startsWith(LOGIN_PREFIX)) location.reload();
});
restoreTheme();
render(await start(), document.getElementById("app") ?? document.body);
