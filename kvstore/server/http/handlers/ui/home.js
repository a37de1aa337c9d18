// The script of the node's home page. Only the browser knows the path below which a proxy serves that page.

import { withBaseUrl } from "./reference.js";

withBaseUrl(document.querySelector(".reference"));
