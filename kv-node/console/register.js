// The form with which the tour registers a name in the sample web app.
//
// `h` creates an HTML element, and `say` sets its text.

import { h, say, sentence, setBusy } from "./dom.js";

const UNKNOWN_OUTCOME = "No web app has answered. Send the name again: it is never registered twice.";
/** Far more than the web app accepts, so that it can explain its own limit. */
const LENGTH_MAX = 1000;

/**
 * @param {(json: string) => Promise<Response>} send passes a request on to a web app
 * @param {(entry: { name: string, host: string }) => void} onRegistered
 * @returns {HTMLFormElement}
 */
export function nameForm(send, onRegistered) {
  const input = h("input", { name: "name", required: true, maxLength: LENGTH_MAX, autocomplete: "off", placeholder: "Ada Lovelace" });
  const button = h("button", {}, "Register");
  const problem = h("p", { class: "bad", role: "alert" });

  async function submit(event) {
    event.preventDefault();
    setBusy(button, true);
    say(problem, "");

    try {
      const response = await send(JSON.stringify({ name: input.value }));
      const answer = await response.json();
      if (!response.ok) return say(problem, answer.message ? sentence(answer.message) : UNKNOWN_OUTCOME);
      input.value = "";
      onRegistered(answer);
    } catch {
      say(problem, UNKNOWN_OUTCOME);
    } finally {
      setBusy(button, false);
    }
  }

  return h("form", { class: "register", onsubmit: submit }, h("label", {}, "Name", input), button, problem);
}
