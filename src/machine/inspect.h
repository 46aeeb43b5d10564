/* Queries that the host answers on behalf of every state machine, even during maintenance. They
 * require the admin permission. Private to src/machine.
 *
 *   mk.status {source?, command?} -> {version, state, error, incompatibility, has_command}
 *     Given the source of an earlier version, incompatibility explains why a caller that was
 *     written for it cannot use the installed version. It is nil otherwise.
 *     Given the name of a command, has_command tells whether the installed version accepts it.
 *   mk.dump {from?} -> {index, entries, next}
 *     Returns one page of the data as it was at that log index; see st_tree_dump(). The index stays
 *     the same until the next command, so that a caller can tell whether its pages are consistent.
 */
#ifndef MK_MACHINE_INSPECT_H
#define MK_MACHINE_INSPECT_H

#include "machine/internal.h"

bool inspect_handles(struct bytes name);
/* Appends the result, or nothing on failure. Errors: DENIED, BUSY (a dump during removal); see
 * also machine_load(). */
enum err inspect_query(struct machines *m, struct machine *machine,
                       const struct machine_query *query, struct buffer *result,
                       struct errmsg *errmsg);

#endif
