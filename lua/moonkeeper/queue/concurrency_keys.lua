-- What a submission with `concurrency_key` needs of the cluster. Nodes and the command line check
-- it.
return {
  -- Before this version, the nodes do not reject the writes of an attempt that has lost its key.
  CLUSTER_VERSION = 8,
  UNSUPPORTED = "cannot submit the task: concurrency_key needs release 0.12 on all nodes. "
    .. "Finish the upgrade first",
}
