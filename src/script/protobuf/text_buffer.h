/* A userdata that holds the value of a string field outside the Lua heap. Like a spool, it is
 * charged to the account of the client that it is for. The garbage collector does not see that
 * memory, so the owner should call the Lua method clear() when the text is no longer needed. */
#ifndef MK_SCRIPT_PROTOBUF_TEXT_BUFFER_H
#define MK_SCRIPT_PROTOBUF_TEXT_BUFFER_H

#include <lua.h>

#include "auth/budget.h"
#include "base/bytes.h"
#include "base/err.h"

struct text_buffer {
    struct buffer text;
    struct budget_charge charge;
};

/* Pushes an empty buffer. account may be NULL. Stack: [-0, +1]. */
struct text_buffer *text_buffer_push(lua_State *L, struct budget_account *account);
/* Raises an error if the value at index is not a text buffer. */
struct text_buffer *text_buffer_check(lua_State *L, int index);
/* Charges the text that was appended since the last call. Errors: BUSY if the account would exceed
 * its hard limit; the buffer is then cleared. */
enum err text_buffer_charge(struct text_buffer *b);
/* Frees the text and releases its charge. */
void text_buffer_clear(struct text_buffer *b);

#endif
