/* Declares every health problem as PROBLEM(NAME, code, severity, description, default remedy).
 * The includer defines the macro. `moonkeeper help problems` and the reference list these rows. */

/* ---- membership and lifecycle ---- */

PROBLEM(NOT_JOINED, "not_joined", CRITICAL, "the node has not joined a cluster",
        "Start all initial members, or add the node to an existing cluster")
PROBLEM(QUARANTINED, "quarantined", CRITICAL,
        "the node has moved, is a clone, has lost entries or has a conflicting log",
        "Follow the instructions in the message, and keep the node's data directory until then")
PROBLEM(CATCHING_UP, "catching_up", CRITICAL,
        "the node has not yet applied the entries that were committed before it started",
        "Wait, or use another node")
PROBLEM(SHUTTING_DOWN, "shutting_down", CRITICAL, "the node is shutting down", "Use another node")

/* ---- storage ---- */

PROBLEM(DISK_FULL, "disk_full", CRITICAL, "the log cannot grow",
        "Free space on the file system of the data directory")
PROBLEM(DISK_STALLED, "disk_stalled", CRITICAL, "the disk has not completed a write for 7 seconds",
        "Check the storage device, the kernel log and the node's log")
PROBLEM(DISK_UNWRITABLE, "disk_unwritable", CRITICAL,
        "the data directory is read-only, has failed, or was moved or deleted",
        "Restore access to the directory. If its files are lost, stop the node and run moonkeeper "
        "members replace")
PROBLEM(WRITES_BLOCKED, "writes_blocked", CRITICAL,
        "too few voters have a working disk to commit an entry",
        "Resolve the disk problems that the affected nodes report")
PROBLEM(QUOTA_LOW, "quota_low", WARNING, "the state uses at least 80% of its quota",
        "Delete data, or run moonkeeper quota set SIZE")
PROBLEM(MEMORY_LOW, "memory_low", WARNING, "the node has too little memory for the state quota",
        "Add memory or lower the quota")

/* ---- peers ---- */

PROBLEM(PEER_UNREACHABLE, "peer_unreachable", ERROR,
        "messages to or from a member are lost. This is a warning for the first few seconds, and "
        "is critical if the member is the leader",
        "Start the member, and check its log and the network in both directions. If its address "
        "has changed, run moonkeeper members update. If its host or disk is permanently lost, run "
        "moonkeeper members replace")
PROBLEM(PEER_CLONED, "peer_cloned", ERROR, "a second process claims to be a member",
        "Stop the clone, and use moonkeeper invite to add hosts")
PROBLEM(CLOCK_SKEW, "clock_skew", WARNING,
        "the wall clock differs from that of most members by more than 10 seconds",
        "Synchronize the clock (timedatectl), because cron schedules use the leader's time")

/* ---- replication ---- */

PROBLEM(NO_LEADER, "no_leader", CRITICAL, "the node does not know a leader",
        "Wait for the election. If none succeeds, check the other nodes and the network")
PROBLEM(NO_QUORUM, "no_quorum", CRITICAL,
        "the node cannot reach a leader or a majority of the voters",
        "Start the missing nodes, and run moonkeeper status on another host in case this one is "
        "partitioned. Only if a majority is permanently lost, run moonkeeper recover")
PROBLEM(COMMIT_STALLED, "commit_stalled", CRITICAL,
        "a log entry has remained uncommitted for 7 seconds",
        "Check the disks and links of all voters")
PROBLEM(APPLY_STALLED, "apply_stalled", CRITICAL,
        "a committed entry has remained unapplied for 7 seconds",
        "Check this node's disk, its CPU load and its link to the leader")
PROBLEM(STUCK, "stuck", CRITICAL, "the node cannot apply the next log entry",
        "Follow the instructions in the message if the node does not resynchronize by itself")
PROBLEM(DIVERGED, "diverged", ERROR,
        "a member's state differs from that of the majority. This is critical on that member",
        "Copy the member's data directory, and run moonkeeper snapshot resync on it")

/* ---- scripts ---- */

PROBLEM(SCRIPTS_BLOCKED, "scripts_blocked", CRITICAL,
        "the script thread has not responded for 7 seconds",
        "Look for a script that blocks in a C module or loads a file from a hung file system, and "
        "restart the node")
PROBLEM(APP_STARTING, "app_starting", CRITICAL,
        "an application's main chunk has not yet yielded or returned", "Wait, or use another node")
PROBLEM(APP_FAILED, "app_failed", CRITICAL,
        "an application failed to load. For a deployed application, this is only an error",
        "Fix the script or its configuration, and run moonkeeper reload or moonkeeper apps deploy")
PROBLEM(RELOAD_FAILED, "reload_failed", WARNING,
        "an application failed to reload, so its previous generation is still running",
        "Fix the script or its configuration, and run moonkeeper reload")
PROBLEM(APP_FALLBACK, "app_fallback", ERROR,
        "an application in the configuration file failed to load, so the node runs its last good "
        "source",
        "Fix the script or its configuration, and run moonkeeper reload")
PROBLEM(APP_NOT_DEPLOYED, "app_not_deployed", ERROR,
        "this node cannot load the current version of a deployed application",
        "Fix the cause on this host, or run moonkeeper apps rollback. The node keeps retrying")
PROBLEM(APP_CRASH_LOOP, "app_crash_loop", ERROR,
        "the node repeatedly exited soon after starting its deployed applications",
        "If an application causes the crashes, run moonkeeper apps rollback or apps remove")
PROBLEM(APP_MANAGER_FAILED, "app_manager_failed", ERROR,
        "the node's app manager raised an unexpected error and is retrying",
        "Restart the node, and report the error as a bug")
PROBLEM(SCRIPT_ERROR, "script_error", WARNING, "a hook or task recently raised an uncaught error",
        "Run moonkeeper apps logs to see the traceback")
PROBLEM(
    TASK_DIED, "task_died", ERROR,
    "a background task ended with an uncaught error and has not been started again",
    "See moonkeeper apps logs. Deploy a fix, or restart the apps with moonkeeper reload --force")
PROBLEM(CLEANUP_FAILED, "cleanup_failed", ERROR,
        "an `mk.exec.defer` command failed after a node crash within the last 10 minutes",
        "Undo the effect manually, because another node may now hold the lease")
PROBLEM(APP_REPORT, "app_report", ERROR,
        "a script reported a problem, such as a failing job, with `mk.health.report`. The subject "
        "is APP/KEY, and the script can lower the severity to warning",
        "See the node's log")

/* ---- subscriptions ---- */

PROBLEM(SUBSCRIPTION_LAG, "subscription_lag", WARNING,
        "a subscription has a change that has been unacknowledged for over a minute",
        "Check that its application runs on the leader, or run moonkeeper subscriptions delete")
PROBLEM(SUBSCRIPTION_FULL, "subscription_full", WARNING,
        "the backlog of a subscription is at least 80% full or has dropped changes",
        "Check its application, raise max_bytes, or run moonkeeper subscriptions delete")

/* ---- timing ---- */

PROBLEM(SLOW_NETWORK, "slow_network", WARNING,
        "round trips to a voter use more than half of the margin that the timeouts leave",
        "Check the network, or raise election_ms on all nodes")
PROBLEM(SLOW_DISK, "slow_disk", WARNING,
        "disk syncs take more than half of the margin that the timeouts leave",
        "Move data_dir to a faster disk, or raise election_ms on all nodes")
