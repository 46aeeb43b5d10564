/* Converts Protocol Buffers messages to Lua tables. */
#ifndef MK_SCRIPT_PROTOBUF_DECODE_H
#define MK_SCRIPT_PROTOBUF_DECODE_H

#include <lua.h>

#include "base/bytes.h"
#include "base/err.h"
#include "script/protobuf/schema.h"

/* Pushes a table indexed by field name. Enums become integers. Unknown fields are ignored, and
 * fields with default values are omitted unless they belong to a oneof.
 *
 * Stack: [-0, +1], or [-0, +0] on error. Raises: out of memory. Errors: INVALID; TOO_LARGE if the
 * message exceeds PROTOBUF_DEPTH_MAX or PROTOBUF_VALUES_MAX. */
enum err protobuf_decode(lua_State *L, const ProtobufCMessageDescriptor *type,
                         struct bytes encoded);

#endif
