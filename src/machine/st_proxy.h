/* Definitions shared by the two kinds of st proxy, views (st.c) and tracked tables (st_tracked.c).
 * Private to those files. */
#ifndef MK_MACHINE_ST_PROXY_H
#define MK_MACHINE_ST_PROXY_H

#include "machine/st.h"
#include "machine/st_tree.h"

struct st {
    struct st_tree tree;
    bool writable;
    bool has_unwritten;    /* the running command has assigned a table; see st_tracked.c */
    struct buffer encoded; /* result of proxy_encode() */
    int root_ref;          /* registry reference to the view of the root */
    /* Cache of views of top-level tables. Entries are never evicted during a command, so proxy
     * identity does not depend on earlier commands. */
    int children_ref;
    size_t children_count;
    size_t prefix_bytes;
    uint8_t prefix[];
};

/* Commands are charged for the size of this struct, so a change requires a new cluster version. */
struct proxy {
    const void *type; /* &st_proxy_type */
    struct st *st;
    struct st_table_ref place; /* place.path points to the bytes stored at the end of this struct */
    uint32_t depth;            /* levels below the root */
    enum proxy_kind {
        PROXY_VIEW,
        PROXY_ATTACHED, /* a tracked table whose contents are stored at place */
        PROXY_DETACHED, /* a tracked table whose contents are on the Lua heap */
    } kind;
    uint8_t path[];
};

/* Address used as the type tag of all proxies and as the registry key of the views' metatable. */
extern const char st_proxy_type;

/* ---- st.c ------------------------------------------------------------------------------------ */

/* Pushes a new proxy for path, without a metatable. [-0, +1, m] */
struct proxy *proxy_push(lua_State *L, struct st *st, struct bytes path, int user_values);
/* Pushes the value of a node that is not a table. [-0, +1, e] */
void proxy_push_leaf(lua_State *L, const struct st_node *node);
/* Reads the key at index 2 for an assignment to p, and checks that p is writable. [-0, +0, e] */
struct value_key proxy_check_assignment(lua_State *L, const struct proxy *p);
/* Encodes the value at index for storage in p. The result replaces p->st->encoded. The caller
 * sets the limits and callbacks of w. Errors: see value_write(), with the reason in w. */
enum err proxy_encode(lua_State *L, const struct proxy *p, int index, struct value_writer *w);
/* Like proxy_encode(), with the limits of a single entry. Returns p->st->encoded. [-0, +0, e] */
struct bytes proxy_check_value(lua_State *L, const struct proxy *p, int index);
/* Sets p[key] in the state, or deletes it if value is empty. [-0, +0, e] */
void proxy_store(lua_State *L, struct proxy *p, const struct value_key *key, struct bytes value);
/* Appends the contents that are stored at p's path. Errors: see value_write(). */
enum err proxy_write_stored(struct value_writer *w, const struct proxy *p);

/* ---- st_tracked.c ---------------------------------------------------------------------------- */

/* Registers the metatable of tracked tables. [-0, +0, m] */
void tracked_open(lua_State *L);
/* Releases the tables that the last command assigned. [-0, +0, -] */
void tracked_end_command(lua_State *L, struct st *st);
/* Pushes a detached table whose contents are the Lua table at index, which may be frozen. [-0, +1,
 * m] */
void tracked_wrap(lua_State *L, int index);
/* Pushes t[key], given the node that the state holds for it. t is the attached table at index 1,
 * and key is on top of the stack. [-0, +1, e] */
void tracked_push_element(lua_State *L, const struct st_node *node);
/* Pushes the first key within the bound and its value, from the detached table at index 1. At the
 * end, pushes nothing and returns false. [-0, +0|2, e] */
bool tracked_push_next(lua_State *L, struct st_lower_bound from);
/* Implements st_write() for tracked tables. */
enum err tracked_write(struct value_writer *w, int index);

#endif
