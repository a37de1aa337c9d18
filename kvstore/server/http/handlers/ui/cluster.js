// Reads the cluster's status, and names its source in the header. A proxy can choose another node at any time.

import { get, Problem } from "./api.js";

const nodeName = document.getElementById("node");

/** Take the node's name out of the header, as the next page may not read the status. */
export const forgetNode = () => nodeName.replaceChildren();

/** Return the response of /v1/cluster, whether or not the node is still a member. */
export async function readStatus(query) {
  const status = await get("/v1/cluster", query);
  nodeName.textContent = `, node ${status.node}`;
  return status;
}

/** Return a status, or throw Problem if it comes from a removed node, to which all members seem to be down. */
export function requireMember(status) {
  if (!status.removed) return status;
  const detail = `This node was removed: ${status.node} is no longer a member. Open the console of a member.`;
  throw new Problem(503, detail, { removed: true });
}

export const readCluster = async () => requireMember(await readStatus());
