-- The substitute for LPeg. The expected results are those of LPeg 1.0.2.
local lpeg = require "lpeg"
local t = require "moonkeeper.test"

t.requires "sim"

local P, R, S, V, C, Cg, Ct = lpeg.P, lpeg.R, lpeg.S, lpeg.V, lpeg.C, lpeg.Cg, lpeg.Ct

t.it("patterns and captures have the results of the original", function()
  local word, number = C(lpeg.locale().alpha ^ 1), R "09" ^ 1 / tonumber
  for _, case in ipairs {
    { P "a" ^ 2, "ab" },
    { P "a" ^ 2, "aab", 3 },
    { P "a" ^ -2, "aaa", 3 },
    { P(2) * -1, "abc" },
    { #P "a" * 1 * lpeg.B "a" * lpeg.Cp(), "ab", 2 },
    { C "a" / error * "x" + C(C(1) * 1), "ab", "ab", "a" },
    { P { Ct("(" * (number + V(1) + S ", ") ^ 0 * ")") }, "(1, (23), ())", { 1, { 23 }, {} } },
    { lpeg.Cs((P "''" / "'" + P "x" / {} + (1 - P "'")) ^ 0), "a''xb'c", "a'xb" },
    { lpeg.Cf(Ct "" * Cg(word * number) ^ 0, rawset), "a1b2", { a = 1, b = 2 } },
    { Ct(Cg(word, "n") * number * lpeg.Cb "n" * lpeg.Cc(true)), "a1", { 1, "a", true, n = "a" } },
    { C(word * number) / "%3%2%%%0", "a1", "1a%a1" },
    { word * number / 2, "a1", 1 },
    { lpeg.Cmt(number, function(_, i, n)
      return i + n, n
    end) * word, "2abc", 2, "c" },
  } do
    t.eq({ case[1]:match(case[2]) }, { table.unpack(case, 3) })
  end
  t.eq({ (word * lpeg.Carg(1)):match("abc", -2, 7) }, { "bc", 7 })
  t.match(select(2, pcall(lpeg.match, P "" ^ 0, "")), "loop body may accept empty string")
end)

t.it("an exponential match is killed [slow]", function()
  local c <close> = t.cluster { n = 1 }
  c:start()
  local node = c:wait_leader()
  t.match(
    tostring(select(
      2,
      node:eval [[
    local lpeg = require "lpeg"
    return lpeg.match({ 1 * lpeg.V(1) + 1 * lpeg.V(1) }, ("a"):rep(99))]]
    )),
    "CPU time limit"
  )
end)
