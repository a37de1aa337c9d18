// The API reference page. It fetches the reference from the node's home page with the user's token.

import { requestHeaders } from "./api.js";
import { card, h, note, p } from "./dom.js";

export function referencePage() {
  const content = h("div", {}, note("Loading…"));
  // Unlike DOMParser, XMLHttpRequest may parse HTML under the console's Content-Security-Policy.
  const request = Object.assign(new XMLHttpRequest(), { responseType: "document" });
  request.onloadend = () => {
    const failure = card("bad", "Cannot load the reference", p(`HTTP status ${request.status}. Reload the page.`));
    content.replaceChildren(request.response?.querySelector(".reference") ?? failure);
  };
  request.open("GET", "/");
  request.setRequestHeader("Accept", "text/html");
  for (const header of Object.entries(requestHeaders())) request.setRequestHeader(...header);
  request.send();
  return content;
}
