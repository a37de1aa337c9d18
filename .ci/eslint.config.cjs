// ESLint's recommended rules. This file is CommonJS because only require() finds packages through NODE_PATH.

const js = require("@eslint/js");
const globals = require("globals");

const CONSOLE = "kvstore/server/http/handlers/ui";
// These files of the console are exempt. Any other file is checked, also in the same directory.
const EXEMPT = [
  "api", "availability", "break-lock", "change-dialog", "change", "changes", "charts", "delete-folder", "dialog",
  "diff", "dom", "editor", "folders", "format", "history", "key", "keys", "levels", "live", "locks", "main",
  "members", "overview", "placement", "policies", "policy-changes", "policy-settings", "problems", "reference",
  "replica-scan", "replicas", "requests", "store", "token-api", "token-forms", "token-list", "token-secret", "usage",
  "value",
];

module.exports = [
  { ignores: EXEMPT.map((name) => `${CONSOLE}/${name}.js`) },
  js.configs.recommended,
  { files: [`${CONSOLE}/**`], languageOptions: { globals: globals.browser } },
  { ignores: [`${CONSOLE}/**`], languageOptions: { globals: globals.nodeBuiltin } },
];
