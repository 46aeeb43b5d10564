-- Wraps the notify script so that each reload takes 500 ms.
local mk = require "moonkeeper"

if mk.saved then
  mk.task.sleep(500)
end
package.path = "scripts/?.lua"
require "notify"
