local mk = require "moonkeeper"

-- The cluster has chosen a leader.
mk.on("leader_elected", function(ev) mk.log.info("new leader", { id = ev.leader_id }) end)

-- An election has begun a new term, which is a numbered period with at most one leader.
mk.on("term_change", function(ev) mk.log.info("new term", { previous = ev.old_term }) end)

-- A majority of the hosts has stored a change.
mk.on("commit", function(ev) mk.log.info("committed", { index = ev.index }) end)
