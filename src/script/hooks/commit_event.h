/* Builds the mk.CommitEvent table that a commit hook receives. */
#ifndef MK_SCRIPT_HOOKS_COMMIT_EVENT_H
#define MK_SCRIPT_HOOKS_COMMIT_EVENT_H

#include <lua.h>

#include "script/hooks/feed.h"

/* A set of fields of the event, with one bit for each. */
typedef uint32_t commit_fields;
#define COMMIT_FIELDS_ALL UINT32_MAX

/* Converts the list of names at the absolute index. Stack: [-0, +0]. Raises: unknown name. */
commit_fields commit_event_check_fields(lua_State *L, int index);
/* term is the node's current term. Stack: [-0, +1], 4 slots. Raises: out of memory. */
void commit_event_push(lua_State *L, const struct feed_item *item, uint64_t term,
                       commit_fields fields);

#endif
