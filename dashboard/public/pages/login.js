// The pages for a browser without a session, and for `blixard login`.

import { logIn, messageOf } from "../tree/client.js";
import { goToProvider, readIssuer } from "../tree/sign-on.js";
import { el } from "../ui/element.js";
import { notice } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { useEffect, useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";

/** @param {string} title */
const heading = (title) => [el("img", { src: "/assets/logo.svg", alt: "", width: 40, height: 40 }), el("h1", title)];

/** @param {string} label @param {(message: string) => void} onError */
function providerButton(label, onError) {
  const onClick = () => goToProvider().catch((refusal) => onError(messageOf(refusal)));
  return el("button.button.primary", { type: "button", onClick }, label);
}

/** @param {{reason?: string, hasSession?: boolean}} props */
export function LoginPage({ reason, hasSession }) {
  const [token, setToken] = useState("");
  const [error, setError] = useState(reason);
  const [issuer, setIssuer] = useState("");
  useEffect(() => void readIssuer().then(setIssuer, () => {}), []);

  /** @param {Event} event */
  const onSubmit = (event) => {
    event.preventDefault();
    logIn(token.trim()).then(() => location.reload(), (refusal) => setError(messageOf(refusal)));
  };

  return el("main.login", el("form.card.stack", { onSubmit },
    heading("Log in to Blixard"),
    notice(error),
    issuer ? providerButton(`Continue with ${new URL(issuer).host}`, setError) : [
      el("p.muted", "Run this command, and open the link that it prints."),
      h(ShellLine, { line: "blixard dashboard" }),
    ],
    el("label.field", "Or paste a token",
      el("input", { type: "password", required: true, onInput: (event) => setToken(event.currentTarget.value) })),
    el(issuer ? "button.button" : "button.button.primary", "Log in"),
    hasSession && el("a", { href: "/" }, "Continue with your earlier session"),
  ));
}

/** @param {{reason?: string}} props */
export function CommandLinePage({ reason }) {
  const [error, setError] = useState(reason);
  return el("main.login", el(".card.stack",
    heading("Log in the command line"),
    notice(error),
    el("p.muted", "Continue only if you have just run ", el("code", "blixard login"), " yourself."),
    providerButton("Continue", setError),
  ));
}

/** @param {{code: string}} props */
export function CodePage({ code }) {
  return el("main.login", el(".card.stack",
    heading("Paste this code into your terminal"),
    el("p.muted", "Give it to nobody else. It lets the author of the link act as you."),
    el("textarea", { "aria-label": "Code", readOnly: true, value: code }),
    el("button.button.primary", { onClick: () => navigator.clipboard.writeText(code) }, "Copy"),
  ));
}
