-- The faults after which work need not return to its preferred node: a move, and failures of the
-- work itself.
return {
  "move",
  "start_error",
  "exit_error",
  "partial_output",
  "slow_reply",
  "host_error",
  "host_hang",
  "dependency_down",
}
