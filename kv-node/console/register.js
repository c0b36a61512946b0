// The form with which the console's guided tour registers a name in the sample web app.

import { h as htmlElement, say as setText, sentence as asSentence, setBusy } from "./dom.js";

const UNKNOWN_OUTCOME_TEXT = "No web app has answered. Send the name again: it is never registered twice.";
/** Far more than the web app accepts, so that it can explain its own limit. */
const NAME_LENGTH_MAX = 1000;

/**
 * @param {(json: string) => Promise<Response>} sendToWebApp passes a request on to a web app
 * @param {(entry: { name: string, host: string }) => void} onRegistered
 * @returns {HTMLFormElement}
 */
export function nameForm(sendToWebApp, onRegistered) {
  const input = htmlElement("input", { name: "name", required: true, maxLength: NAME_LENGTH_MAX, autocomplete: "off", placeholder: "Ada Lovelace" });
  const button = htmlElement("button", {}, "Register");
  const errorLine = htmlElement("p", { class: "bad", role: "alert" });

  async function submit(event) {
    event.preventDefault();
    setBusy(button, true);
    setText(errorLine, "");

    try {
      const response = await sendToWebApp(JSON.stringify({ name: input.value }));
      const answer = await response.json();
      if (!response.ok) return setText(errorLine, answer.message ? asSentence(answer.message) : UNKNOWN_OUTCOME_TEXT);
      input.value = "";
      onRegistered(answer);
    } catch {
      setText(errorLine, UNKNOWN_OUTCOME_TEXT);
    } finally {
      setBusy(button, false);
    }
  }

  return htmlElement("form", { class: "register", onsubmit: submit }, htmlElement("label", {}, "Name", input), button, errorLine);
}
