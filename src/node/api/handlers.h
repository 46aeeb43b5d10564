/* Handlers of the rows in the method table (methods.c), which documents their parameters.
 *
 * A handler runs after the method's permission has been checked. It causes exactly one reply,
 * either directly or by passing the caller to the subsystem that completes the request. If a
 * method has no parameters, node_call_from() has already verified that none were passed. */
#ifndef MK_NODE_API_HANDLERS_H
#define MK_NODE_API_HANDLERS_H

#include "node/api/call.h"
#include "node/api/methods.h"
#include "node/api/params.h"

/* state_methods.c */
/* Checks the caller's permissions. On failure, replies with an error and returns false. */
bool call_authorize(const struct call *c, const struct machine_request *q);
void method_propose(const struct call *c, struct params *p);
void method_query(const struct call *c, struct params *p);
void method_range(const struct call *c, struct params *p);
void method_range_next(const struct call *c, struct params *p);
void method_range_close(const struct call *c, struct params *p);
void method_changes(const struct call *c, struct params *p);
void method_load(const struct call *c, struct params *p);
void method_machines(const struct call *c, struct params *p);
void method_read_index(const struct call *c, struct params *p);
void method_barrier(const struct call *c, struct params *p);

/* member_methods.c */
void method_members(const struct call *c, struct params *p);
void method_members_add(const struct call *c, struct params *p);
void method_members_update(const struct call *c, struct params *p);
void method_members_promote(const struct call *c, struct params *p);
void method_members_remove(const struct call *c, struct params *p);
void method_members_replace(const struct call *c, struct params *p);
void method_members_invite(const struct call *c, struct params *p);
void method_members_join(const struct call *c, struct params *p);

/* leader_methods.c */
void method_transfer(const struct call *c, struct params *p);
void method_step_down(const struct call *c, struct params *p);

/* storage_methods.c */
void method_snapshot(const struct call *c, struct params *p);
void method_snapshot_read(const struct call *c, struct params *p);
void method_state_read(const struct call *c, struct params *p);
void method_last_index(const struct call *c, struct params *p);
void method_scrub(const struct call *c, struct params *p);
void method_snapshot_resync(const struct call *c, struct params *p);
void method_log_skip(const struct call *c, struct params *p);

/* diagnostic_methods.c */
void method_diagnostics(const struct call *c, struct params *p);
void method_status(const struct call *c, struct params *p);
void method_health(const struct call *c, struct params *p);
void method_timing(const struct call *c, struct params *p);
void method_whoami(const struct call *c, struct params *p);
void method_inspect(const struct call *c, struct params *p);
void method_job_output(const struct call *c, struct params *p);
void method_hooks(const struct call *c, struct params *p);
void method_events(const struct call *c, struct params *p);

/* app_methods.c */
void method_app_command(const struct call *c, struct params *p);
void method_app_console(const struct call *c, struct params *p);
void method_app_check(const struct call *c, struct params *p);
void method_app_reloads(const struct call *c, struct params *p);
void method_app_scrub(const struct call *c, struct params *p);
void method_app_restart(const struct call *c, struct params *p);
void method_hook_skip(const struct call *c, struct params *p);

#endif
