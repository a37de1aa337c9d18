// The API reference page. It fetches the reference from the node's home page with the user's token.

import { baseUrl, describeProxyError, isFromNode, requestHeaders } from "./api.js";
import { button, card, h, note, p } from "./dom.js";

export function referencePage() {
  const content = h("div", {}, note("Loading…"));
  // Unlike DOMParser, XMLHttpRequest may parse HTML under the console's Content-Security-Policy.
  const request = Object.assign(new XMLHttpRequest(), { responseType: "document" });
  request.onloadend = () => {
    const cause = isFromNode(request.getResponseHeader("Content-Type"))
      ? "The node cannot serve it now. The overview shows why."
      : describeProxyError(request.status);
    const again = button("Try again", () => content.replaceWith(referencePage()));
    const failure = card("bad", "Cannot load the reference", p(cause), again);
    const reference = request.response?.querySelector(".reference");
    content.replaceChildren(reference ? withBaseUrl(reference) : failure);
  };
  request.open("GET", `${baseUrl}/`);
  request.overrideMimeType("text/html"); // A proxy's error without a type would be parsed as XML.
  request.setRequestHeader("Accept", "text/html");
  for (const header of Object.entries(requestHeaders())) request.setRequestHeader(...header);
  request.send();
  return content;
}

/** Resolve the links against the home page, and add the proxy's path, which the node cannot know, to the examples. */
export function withBaseUrl(reference) {
  for (const link of reference.querySelectorAll("a[href]:not([href^='#'])")) link.setAttribute("href", link.href);
  const texts = document.createTreeWalker(reference, NodeFilter.SHOW_TEXT);
  for (let text; (text = texts.nextNode()); ) {
    text.data = text.data.replace(/https?:\/\/([^/\s'"]+)/g, (url, host) => (host === location.host ? baseUrl : url));
  }
  return reference;
}
