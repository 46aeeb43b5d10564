// Formats Lua files with StyLua, whose npm package is a library without a command line.
//
// Usage: node stylua.cjs [--check] FILE...
//
// Run it at the top of the project, which has the settings in .stylua.toml. With --check, it changes
// nothing, and exits with 1 if a file is not formatted.
"use strict";

const fs = require("node:fs");
const stylua = require("@johnnymorganz/stylua");

const SETTINGS_FILE = ".stylua.toml";
const ENUMERATIONS = {
  syntax: stylua.LuaVersion,
  indent_type: stylua.IndentType,
  call_parentheses: stylua.CallParenType,
  collapse_simple_statement: stylua.CollapseSimpleStatement,
};
const PASSES_MAX = 5;

// Returns the settings by name. Each line of the file must assign a number or an enumerated value.
function readSettings() {
  const settings = {};
  for (const line of fs.readFileSync(SETTINGS_FILE, "utf8").trim().split("\n")) {
    const [, name, number, word] = line.match(/^(\w+) = (?:(\d+)|"(\w+)")$/) ?? [];
    const value = number ? Number(number) : ENUMERATIONS[name]?.[word];
    if (value === undefined || !(name in stylua.Config.prototype)) {
      throw new Error(`${SETTINGS_FILE}: cannot read "${line}"; add support to ${__filename}`);
    }
    settings[name] = value;
  }
  return settings;
}

// Returns the formatted text. StyLua sometimes changes its own output, so one pass is not enough.
function format(text, settings) {
  for (let pass = 0; pass < PASSES_MAX; pass++) {
    const config = Object.assign(stylua.Config.new(), settings); // formatCode() frees it.
    const formatted = stylua.formatCode(text, config, undefined, stylua.OutputVerification.None);
    if (formatted === text) {
      return text;
    }
    text = formatted;
  }
  throw new Error("the layout changes with every pass; simplify the statement that you last edited");
}

function main(args) {
  const isCheck = args[0] === "--check";
  const settings = readSettings();
  for (const path of isCheck ? args.slice(1) : args) {
    try {
      const text = fs.readFileSync(path, "utf8");
      const formatted = format(text, settings);
      if (formatted === text) {
        continue;
      }
      if (isCheck) {
        throw new Error("the file is not formatted");
      }
      fs.writeFileSync(path, formatted);
    } catch (error) {
      console.error(`${path}: ${error.message ?? error}`);
      process.exitCode = 1;
    }
  }
}

main(process.argv.slice(2));
