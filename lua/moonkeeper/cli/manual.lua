-- moonkeeper manual: generates the manual page and the Markdown references from the declarations of
-- the subcommands and the help topics.
local cli = require "moonkeeper.cli"

local COLUMNS = 100

local INTRODUCTION = "Flags may appear anywhere before a -- argument. Most flags that take a value can also "
  .. "be set in the environment, such as MOONKEEPER_ENDPOINTS for --endpoints. A flag overrides its "
  .. "variable. The flags --fence, --lock, --node and --watchdog, and --http of run, have no variable. "
  .. "Most flags that take a value cannot be repeated, so a wrapper should set its defaults in the "
  .. "environment. A duration has the unit ms, s, m, h or d, as in 30s. A number without a unit is "
  .. "refused from 1 to 999, and above that means milliseconds, with a warning."

-- ---- formats ------------------------------------------------------------------------------------
-- A format has the functions heading(level, text), paragraph(text), verbatim(text) and item(term,
-- text, detail?), and the separator of blocks. Each function returns text without a final newline.

local roff = { separator = "\n" }

local function escape_roff(text)
  local escaped =
    text:gsub("[\\'`-]", { ["\\"] = "\\e", ["'"] = "\\(aq", ["`"] = "\\(ga", ["-"] = "\\-" })
  -- roff takes a line that starts with a period for a request. The frontier matches at the start of
  -- a line.
  return (escaped:gsub("%f[^\n\0]%.", "\\&."))
end

function roff.heading(level, text)
  if level == 1 then
    return ".SH " .. escape_roff(text:upper())
  end
  return ".SS " .. escape_roff(text)
end

function roff.paragraph(text)
  return ".PP\n" .. escape_roff(text)
end

function roff.verbatim(text)
  return ".PP\n.RS 2\n.nf\n" .. escape_roff(text) .. "\n.fi\n.RE"
end

function roff.item(term, text, detail)
  term = detail and term .. "  " .. detail or term
  return (".TP\n\\fB%s\\fR\n%s"):format(escape_roff(term), escape_roff(text))
end

local markdown = { separator = "\n\n" }

local function escape_markdown(text)
  return (text:gsub("[\\`*[]", "\\%0"):gsub("<", "&lt;"))
end

-- Appends the words of `text` to `first`, and indents the following lines.
local function wrap(first, text, indent)
  local lines = { first }
  for word in text:gmatch "%S+" do
    local line = lines[#lines]
    -- At the start of a line, Markdown would take such a word for a list marker, a heading or a
    -- quotation.
    local would_start_block = word:find "^[-+#>]$" or word:find "^%d+%.$"
    if line == "" then
      lines[#lines] = word
    elseif #line + 1 + #word <= COLUMNS or would_start_block then
      lines[#lines] = line .. " " .. word
    else
      lines[#lines + 1] = indent .. word
    end
  end
  return table.concat(lines, "\n")
end

function markdown.heading(level, text)
  return ("#"):rep(level + 1) .. " " .. text
end

function markdown.paragraph(text)
  return wrap("", escape_markdown(text), "")
end

function markdown.verbatim(text)
  return "```text\n" .. text .. "\n```"
end

function markdown.item(term, text, detail)
  if detail then
    return wrap(("- `%s`"):format(term), escape_markdown(("(%s): %s"):format(detail, text)), "  ")
  end
  return wrap(("- `%s`:"):format(term), escape_markdown(text), "  ")
end

-- ---- contents -----------------------------------------------------------------------------------

-- A page is a list of formatted blocks, with its format in the field `format`.
local Page = {}
Page.__index = Page

local function new_page(format, header)
  return setmetatable({ format = format, header }, Page)
end

-- Adds a block. `kind` names the function of the format that receives the other arguments.
function Page:add(kind, ...)
  self[#self + 1] = self.format[kind](...)
end

function Page:print()
  io.write(table.concat(self, self.format.separator), "\n")
end

-- Adds a description. As in --help, indented lines keep their layout and other lines form
-- paragraphs.
function Page:add_description(text)
  local blocks = {}
  local block
  for line in text:gmatch "[^\n]*" do
    local kind = line:find "^ " and "verbatim" or "paragraph"
    if line == "" then
      block = nil
    elseif block and block.kind == kind then
      table.insert(block, line)
    else
      block = { kind = kind, line }
      table.insert(blocks, block)
    end
  end
  for _, lines in ipairs(blocks) do
    self:add(lines.kind, table.concat(lines, "\n"))
  end
end

-- Adds a list of definitions, unless it is empty. describe(element) returns the item's arguments.
function Page:add_list(list, describe)
  local items = {}
  for i, element in ipairs(list) do
    items[i] = self.format.item(describe(element))
  end
  if #items > 0 then
    self[#self + 1] = table.concat(items, "\n")
  end
end

local function describe_flag(flag)
  local term = "--" .. flag.name
  if flag.letter then
    term = ("-%s, %s"):format(flag.letter, term)
  end
  if flag.value_name then
    term = term .. " " .. flag.value_name
  end
  return term, flag.help
end

local function describe_topic_row(row)
  local name, detail, description = table.unpack(row)
  return name:match "^(.-) ?$", description, detail ~= "" and detail or nil
end

function Page:add_command(level, name, command)
  self:add("heading", level, name)
  self:add("verbatim", "moonkeeper " .. command.synopsis)
  self:add_description(command.about)
  self:add_list(command.flags, describe_flag)
  self:add_list(command.actions, function(action)
    return name .. " " .. action.name, action.summary
  end)
  for _, action in ipairs(command.actions) do
    self:add_command(level + 1, name .. " " .. action.name, action)
  end
end

function Page:add_commands()
  local subcommands = cli.subcommands()
  local group
  self:add("heading", 1, "Global flags")
  self:add("paragraph", INTRODUCTION)
  self:add_list(subcommands[1].global_flags, describe_flag) -- Every subcommand lists the same ones.
  for _, subcommand in ipairs(subcommands) do
    if subcommand.group ~= group then
      group = subcommand.group
      self:add("heading", 1, group)
    end
    self:add_command(2, subcommand.name, subcommand)
  end
end

function Page:add_topic(topic)
  self:add("paragraph", ("moonkeeper help %s: %s"):format(topic.name, topic.summary))
  if topic.legend then
    self:add("paragraph", topic.legend)
  end
  self:add_list(topic.rows, describe_topic_row)
end

local function find_topic(name)
  for _, topic in ipairs(cli.topics()) do
    if topic.name == name then
      return topic
    end
  end
  cli.usage_error(('unknown topic "%s"; moonkeeper help lists the topics'):format(name))
end

local writers = {}

function writers.roff(topic_name)
  if topic_name then
    cli.usage_error "a topic requires the format markdown"
  end
  local page =
    new_page(roff, ('.TH MOONKEEPER 1 "" "moonkeeper %s"\n.ad l\n.nh'):format(cli.version()))
  page:add("heading", 1, "Name")
  table.insert(page, "moonkeeper \\- a coordination node that you script in Lua")
  page:add("heading", 1, "Synopsis")
  page:add("paragraph", "moonkeeper COMMAND [flags]")
  page:add_commands()
  for _, topic in ipairs(cli.topics()) do
    page:add("heading", 1, topic.name)
    page:add_topic(topic)
  end
  page:print()
end

function writers.markdown(topic_name)
  local topic = topic_name and find_topic(topic_name)
  local title = topic and topic.summary:gsub("^%l", string.upper) or "Commands and flags"
  local page = new_page(markdown, "# " .. title)
  if topic then
    page:add_topic(topic)
  else
    page:add_commands()
  end
  page:print()
end

local function run(args)
  local write = writers[args[1]]
  if not write then
    cli.usage_error(('unsupported format "%s": must be roff or markdown'):format(args[1]))
  end
  write(args[2])
end

return {
  synopsis = "manual roff|markdown [TOPIC]",
  min = 1,
  max = 2,
  run = run,
  keywords = cli.keywords(writers),
  about = "Print the reference of all commands as a manual page or as Markdown:\n"
    .. "  moonkeeper manual roff | man -l -\n"
    .. "The manual page includes the help topics. With TOPIC, print that topic as Markdown:\n"
    .. "  moonkeeper manual markdown config",
}
