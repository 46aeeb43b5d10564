-- Option types shared by all functions that propose commands or run queries. names.option_error()
-- describes the format.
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
