/* Operations on a user's state machine that can outlast one log entry: migration in steps, and
 * removal. Private to src/machine.
 *
 * While one is in progress, the state machine rejects commands and queries with BUSY, and
 * machines_wake() asks the leader for "wake" commands, each of which performs one bounded step. The
 * progress is replicated state, so the operation survives restarts and elections.
 *
 *   ready ---- upgrade to a version with migrate_step ----> migrating
 *   migrating ---- migrate_step returns nil --------------> ready
 *   ready, migrating ---- "mk.remove" --------------------> removing
 *   removing ---- the last entry is deleted --------------> (not installed)
 *
 * A migration step that fails is rolled back, recorded and retried later. */
#ifndef MK_MACHINE_MAINTENANCE_H
#define MK_MACHINE_MAINTENANCE_H

#include "machine/internal.h"

/* Sets machine->activity from the state. */
void maintenance_load(struct machines *m, struct machine *machine);

/* Checks that `next` may replace the installed version. Only a migration that has failed can be
 * taken over, by a version that has a migrate_step. Errors: BUSY, INVALID. */
enum err maintenance_check_upgrade(struct machines *m, const struct machine *installed,
                                   const struct machine *next, struct errmsg *errmsg);
/* Runs the next step of the migration in progress, or else the first step of a migration from this
 * version. Requires an open transaction and a writable st; call maintenance_load() after the
 * transaction. quota may be NULL. Errors: see machines_apply(). */
enum err maintenance_migrate(struct machines *m, const struct machine *machine, uint64_t from,
                             const struct machine_quota *quota, struct errmsg *errmsg);

/* Returns true if maintenance_apply() must handle the command instead of the state machine. */
bool maintenance_handles(const struct machine *machine, struct bytes name);
/* Applies such a command, which may free machine. Errors: BUSY, DENIED, INVALID; see also
 * maintenance_migrate(). */
enum err maintenance_apply(struct machines *m, struct machine *machine, struct bytes name,
                           const struct machine_command *command, struct errmsg *errmsg);

/* Formats the error for a request to a state machine that is not ready. Returns ERR_BUSY. */
enum err maintenance_reject(const struct machine *machine, struct errmsg *errmsg);
/* Returns the delay until the next step. */
int64_t maintenance_delay_ms(const struct machines *m, const struct machine *machine,
                             int64_t cluster_time_ms);
/* Appends the map fields `state` and `error`, which is nil unless a step has failed. */
void maintenance_write_fields(const struct machines *m, const struct machine *machine,
                              struct buffer *out);

#endif
