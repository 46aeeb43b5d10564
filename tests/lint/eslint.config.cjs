// The settings of ESLint: its recommended rules, and the environment of each kind of file.
"use strict";

const globals = require("globals");
const js = require("@eslint/js");

module.exports = [
  js.configs.recommended,
  { files: ["src/**"], languageOptions: { globals: globals.browser } },
  // These files are concatenated. Declare the names that they share in "global" and "exported"
  // comments.
  { files: ["src/scenario/page/**"], languageOptions: { sourceType: "script" } },
  { ignores: ["src/**"], languageOptions: { globals: globals.node } },
];
