-- The notation of bundled:template, and the variables that a template sees.
local mk = require "moonkeeper"
local t = require "moonkeeper.test"

package.path = package.path .. ";scripts/?.lua"
local language = require "template.language"
local view = require "template.view"

t.requires "sim"

local KEYS = {
  { key = "k/a", value = '<%= 1 %>]]"' },
  { key = "k/b/1", value = false },
  { key = "k/b/2", value = 2 },
  { key = "k/c", value = mk.null },
}

local function render(source, vars)
  local template, message = language.compile(source)
  if not template then
    return nil, message
  end
  return template(view.read({ template = source, prefixes = { "k/" }, vars = vars }, {
    leader = "n2",
    node = "n1",
    json = { encode = mk.json.encode, decode = mk.json.decode },
    members = { { id = "n2", addr = "[::2]:7118" }, { id = "n1", addr = "one:7118" } },
    read_range = function()
      return view.add_records(nil, KEYS)
    end,
    read_control = function() end,
  }))
end

t.it("renders text, expressions and statements", function()
  for source, expected in pairs {
    [""] = "",
    ['"\\ ]] %s %> \0\r\n'] = '"\\ ]] %s %> \0\r\n',
    ["<%= 1 %> <%= 1.5 %> <%= false %> <%= ('a'):gsub('a', 'b') %>"] = "1 1.5 false b",
    ["<%% x %> <%# x %>."] = "<% x %> .",
    ["a\n  <% for i = 1, 2 do %> \n  <%= i %>\n  <% end %>\r\nb"] = "a\n  1\n  2\nb",
    ["<% local x %>\n<%# x %>\na <% local y %>\nb"] = "a \nb",
    ["<%= 1 -%>\n<%= 2 %>\n"] = "12\n",
    ["<% local x = 1 -- one %>a<%= x -- one %>b"] = "a1b",
    ["<% if true then %>a<% else %>b<% end %>"] = "a",
    ["<% for i = 1, 3 do %><%= i %><% if i == 2 then break end %><% end %>"] = "12",
    ["<% for k in pairs { b = 1, a = 1, 1, 1 } do %><%= k %><% end %>"] = "12ab",
    ["<%= get 'k/a' %>"] = '<%= 1 %>]]"',
    ["<%= get 'k/b' or 'none' %> <%= get 'k/b/1' %> <%= #list 'k/z' %>"] = "none false 0",
    ["<% for _, x in ipairs(list 'k/b/') do %><%= x.name %>=<%= x.value %>;<% end %>"] = "1=false;2=2;",
    ["<%= leader.host %> <%= node.host %> <%= members[1].id %>"] = "[::2] one n1",
    ["<%= members[1] == node %> <%= members[2] == leader %>"] = "true true",
    ["<%= json.encode(json.decode '{\"a\": []}') %>"] = '{"a":[]}',
    ["<%= json.encode { json.array {}, list 'k/z', {} } %>"] = "[[],[],{}]",
    ["<%= get 'k/c' or 1 %><%= list('k/c')[1].value or 2 %>"] = "12",
    ["<%= json.decode('[{\"a\": null}]')[1].a or 1 %>"] = "1",
    ["<%= json.encode(json.decode '[null, 1, null, false]') %>"] = "[null,1,null,false]",
    ["<%= json.decode 'null' or 1 %><%= json.decode '{' or 2 %><%= json.decode(get 'k/z') or 3 %>"] = "123",
  } do
    t.eq({ render(source) }, { expected }, source)
  end
end)

t.it("names the line of each error", function()
  for source, pattern in pairs {
    ["<%= get 'k/none' %>"] = "the value is nil",
    ["<%= get 'k/c' %>"] = "the value is nil",
    ["<%= leader %>"] = "cannot insert a table",
    ["<%= laeder.id %>"] = "unknown variable laeder",
    ["<%= holder('x').id %>"] = "attempt to index a nil value",
    ["<%= get 'other' %>"] = "add it to `prefixes`",
    ["<%= #list() %>"] = "a key must be a string",
    ["<% pairs(nil) %>"] = "expects a table",
    ["<% assert(false, 'no servers') %>"] = "no servers",
    ["<% for _ = 1, 5 do %><%= ('x'):rep(1 << 20) %><% end %>"] = "exceeds 4 MB",
    ["<%= 1 + %>"] = "unexpected symbol",
    ["<% if true %>"] = "'then' expected near the end of a tag",
    ["<% if true then %>"] = "to close 'if' at line 5",
    ["<%= 1"] = "has no matching",
  } do
    local text, message = render("<%= 1 %><%= 2 %>\n<%\n%>\n\n" .. source)
    t.eq(text, nil, source)
    t.match(message, "^line 5: .*" .. pattern)
  end
end)

t.it("has no side effects", function()
  for name in ("mk os io require load print pcall getmetatable next _G math.random"):gmatch "%S+" do
    t.eq(render(("<%% assert(%s) %%>"):format(name)), nil, name)
  end
  local vars = { list = { 1 } }
  for _ = 1, 2 do
    t.eq(render("<% table.insert(vars.list, 2) table.insert = nil %><%= #vars.list %>", vars), "2")
  end
end)
