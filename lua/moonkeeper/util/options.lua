-- Option types shared by all functions that propose commands or run queries. Each option maps to a
-- type name, to a list of the allowed strings, or to true if names.check_options() accepts any
-- value.
return {
  propose = {
    timeout_ms = "number",
    forward = "boolean",
    batchable = "boolean",
    fence = true,
    idempotency_key = "string",
  },
  query = {
    timeout_ms = "number",
    index = "number",
    changed_from = "number",
    read = { "linearizable", "lease", "local" },
  },
}
