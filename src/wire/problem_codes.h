/* Declares every health problem as PROBLEM(NAME, code, severity, description, default remedy).
 * The includer defines the macro. `moonkeeper help problems` and the reference list these rows. */

/* ---- scripts ---- */

PROBLEM(APP_FAILED, "app_failed", ERROR, "an application failed to load",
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
        "See the traceback in the node's log")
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
