/* `st`: a state machine's persistent data, exposed to Lua as a table.
 *
 *   st.users["ann"] = { name = "Ann", seen = 3 } -- nil deletes the subtree
 *   st.users["ann"].seen = 4
 *   for name, user in pairs(st.users) do ... end -- ordered: integers, floats, strings
 *   #st.queue -- length of a sequence; see st_tree_length()
 *
 * Keys are integers, floats or strings. Values are booleans, numbers, strings, mk.null or tables of
 * these. A table may be modified during iteration, which resumes after the last key returned.
 *
 * Reading a table returns a proxy, which is a userdata of one of two kinds:
 *
 * - A *tracked table* has the identity and reference semantics of a Lua table until the end of the
 *   command (st_tracked.c). Users' state machines receive these.
 * - A *view* denotes a path. It reflects the current value at that path and raises an error if that
 *   is no longer a table. Views with the same path are equal, and assignment stores a deep copy
 *   immediately. The bundled state machines use views, so neither their behavior nor their cost
 *   may change.
 *
 * Every full userdata reachable by scripts in this lua_State must begin with a type tag pointer. */
#ifndef MK_MACHINE_ST_H
#define MK_MACHINE_ST_H

#include <stdbool.h>

#include <lua.h>

#include "base/bytes.h"
#include "base/err.h"
#include "lua/meter.h"
#include "lua/value.h"

struct state;
struct st;

/* Registers the proxy metatable. Call once per lua_State, before st_new(). [-0, +0, m] */
void st_open(lua_State *L);

/* Creates a view of the data under prefix. Borrows state and meter, and copies prefix. */
struct st *st_new(struct state *state, struct meter *meter, struct bytes prefix);
/* Accepts NULL. Proxies must not be used afterward. */
void st_free(struct st *st);
/* Registers st with the lua_State. Call once. [-0, +0, m] */
void st_attach(lua_State *L, struct st *st);
/* Unregisters st. Safe to call even if st_attach() failed or was never called. [-0, +0, -] */
void st_detach(lua_State *L, struct st *st);

/* Returns the prefix, which no element uses as its key. */
struct bytes st_prefix(const struct st *st);
/* Deletes up to count_max entries and returns their number. If any remain, they no longer form a
 * tree, and commands must not access them. */
size_t st_delete_entries(struct st *st, size_t count_max);
/* Appends one page of entries as ST_DUMP_FIELDS map fields; see st_tree_dump(). */
enum { ST_DUMP_FIELDS = 2 };
void st_dump(struct st *st, struct bytes from, struct buffer *out);

/* Pushes the root as a view. [-0, +1, -] */
void st_push_view(lua_State *L, const struct st *st);
/* Pushes the root as a tracked table, which is valid until st_flush() or st_end_command(). [-0, +1,
 * m] */
void st_push_tracked(lua_State *L, struct st *st);
/* Returns true if the command has assigned tables that st_flush() must write before a commit. */
bool st_needs_flush(const struct st *st);
/* Writes those tables. Raises an error if one cannot be encoded or is stored in two places.
 * [-0, +0, e] */
void st_flush(lua_State *L, struct st *st);
/* Enables or disables writes. A new st is read-only. */
void st_set_writable(struct st *st, bool writable);
/* Trims caches after a command. Set changed if a rollback or restore may have removed tables. [-0,
 * +0, -] */
void st_end_command(lua_State *L, struct st *st, bool changed);

/* Returns true if the value at index is a proxy. */
bool st_is_proxy(lua_State *L, int index);
/* Callback for struct value_writer that encodes a proxy. */
enum err st_write(struct value_writer *w, int index, void *ctx);
/* If the value at index is a tracked table that has been removed from the state, pushes the Lua
 * table that holds its elements and returns true. [-0, +0|1, e] */
bool st_push_contents(lua_State *L, int index);
/* Returns the length of the proxy at index, which must be in the state. [-0, +0, e] */
lua_Integer st_length(lua_State *L, int index);
/* Implements pairs(proxy). [-1, +3, e] */
int st_pairs(lua_State *L);
/* Implements range(proxy, from, to?), which iterates over the elements with from <= key < to. With
 * tracked tables, it also accepts a Lua table and a nil `from`. [-n, +3, e] */
int st_range(lua_State *L);

/* Raises the instruction limit error. */
int st_raise_exhausted(lua_State *L);

#endif
