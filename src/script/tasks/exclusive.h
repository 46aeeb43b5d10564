/* Ties the programs of a callback to the exclusive work that has registered it.
 *
 * Exclusive work is a task that holds a lease: leader-only work, the work under a key lease, or a
 * singleton's function, a subscription's call or a queue's run within them. Its descendants run their
 * programs under its leases. A monitor, hook, route or command that it registers is no descendant, and
 * can outlive it. Each task therefore carries `work_id`, the ID of the exclusive work that it stems from.
 *
 * A task outside of that work shares its programs with a keeper, which is a helper within the work. The
 * work stops and awaits them like the programs of any child. Once it is ending, it accepts no
 * keeper. */
#ifndef MK_SCRIPT_TASKS_EXCLUSIVE_H
#define MK_SCRIPT_TASKS_EXCLUSIVE_H

#include "script/tasks/task.h"

/* Returns the work_id for the calls of the function at index, which the running task is registering.
 * That is 0 for a function of the library. Stack: [-0, +0]. */
uint64_t exclusive_id_for_callback(lua_State *L, int index);

/* Returns true if the task stems from exclusive work, but is not within it. */
bool exclusive_needs_keeper(const struct task *task);
/* Returns the work that the task stems from, as the parent for a keeper. Returns NULL if there is
 * no such work, or if it no longer accepts a keeper. */
struct task *exclusive_find_work(const struct task *task);

#endif
