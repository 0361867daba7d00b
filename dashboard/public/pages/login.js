// The page for a browser without a session.

import { logIn, messageOf } from "../tree/client.js";
import { el } from "../ui/element.js";
import { notice } from "../ui/layout.js";
import { ShellLine } from "../ui/shell-line.js";
import { useState } from "../vendor/hooks.js";
import { h } from "../vendor/preact.js";

/** @param {{reason?: string, hasSession?: boolean}} props */
export function LoginPage({ reason, hasSession }) {
  const [token, setToken] = useState("");
  const [error, setError] = useState(reason);

  /** @param {Event} event */
  const onSubmit = (event) => {
    event.preventDefault();
    logIn(token.trim()).then(() => location.reload(), (refusal) => setError(messageOf(refusal)));
  };

  return el("main.login", el("form.card.stack", { onSubmit },
    el("img", { src: "/assets/logo.svg", alt: "", width: 40, height: 40 }),
    el("h1", "Log in to Blixard"),
    el("p.muted", "Run this command, and open the link that it prints."),
    h(ShellLine, { line: "blixard dashboard" }),
    el("label.field", "Or paste a token",
      el("input", { type: "password", required: true, onInput: (event) => setToken(event.currentTarget.value) })),
    notice(error),
    el("button.button.primary", "Log in"),
    hasSession && el("a", { href: "/" }, "Continue with your earlier session"),
  ));
}
