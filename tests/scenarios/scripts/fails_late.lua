-- An app whose main chunk fails after its first yield.
require("moonkeeper").task.sleep(10)
error "cannot start"
