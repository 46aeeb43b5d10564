/* `st`: a state machine's persistent data, exposed to Lua as a table.
 *
 *   st.users["ann"] = { name = "Ann", seen = 3 } -- deep copy; nil deletes the subtree
 *   st.users["ann"].seen = 4
 *   for name, user in pairs(st.users) do ... end -- ordered: integers, floats, strings
 *   #st.queue -- largest n such that keys 1..n exist
 *
 * Keys are integers, floats or strings. Values are booleans, numbers, strings, mk.null or tables of
 * these. Reading a table returns a proxy, a userdata that holds a path. A proxy always reflects the
 * current value at its path and raises an error if that is no longer a table. Proxies with the same
 * path are equal. A table may be modified during iteration, which resumes after the last key
 * returned.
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

/* Pushes the root proxy. [-0, +1, -] */
void st_push(lua_State *L, const struct st *st);
/* Enables or disables writes. A new st is read-only. */
void st_set_writable(struct st *st, bool writable);
/* Trims caches after a command. Set changed if a rollback or restore may have removed tables. [-0,
 * +0, -] */
void st_end_command(lua_State *L, struct st *st, bool changed);

/* Returns true if the value at index is a proxy. */
bool st_is_proxy(lua_State *L, int index);
/* Callback for struct value_writer that encodes a proxy. */
enum err st_write(struct value_writer *w, int index, void *ctx);
/* Returns the length of the proxy at index. [-0, +0, e] */
lua_Integer st_length(lua_State *L, int index);
/* Implements pairs(proxy). [-1, +3, e] */
int st_pairs(lua_State *L);
/* Implements range(proxy, from, to?), which iterates over the elements with from <= key < to. [-n,
 * +3, e] */
int st_range(lua_State *L);

/* Raises the instruction limit error. */
int st_raise_exhausted(lua_State *L);

#endif
