/* Encodes Lua tables in the Protocol Buffers wire format or its JSON mapping.
 *
 * Tables have the shape that protobuf_decode() produces, but may contain default values. A repeated
 * field may also be a spool of elements that were encoded earlier. The encoder writes directly from
 * the descriptors, because protobuf-c can pack only a complete message in one step. */
#ifndef MK_SCRIPT_PROTOBUF_ENCODE_H
#define MK_SCRIPT_PROTOBUF_ENCODE_H

#include <lua.h>

#include "script/protobuf/schema.h"
#include "script/protobuf/spool.h"

/* Initialize an encoder to zero and set is_json. Use it for one message or list. */
struct protobuf_encoder {
    bool is_json;
    struct buffer out;     /* output, excluding the contents of spools */
    struct buffer splices; /* array of spools and their positions in out */
    size_t spliced_bytes;  /* total size of those spools */
    unsigned depth;
};

void protobuf_encoder_close(struct protobuf_encoder *e);

/* Encodes the table on top of the stack. Stack: [-0, +0]. Raises: a value of the wrong type. */
void protobuf_encode(lua_State *L, struct protobuf_encoder *e,
                     const ProtobufCMessageDescriptor *type);
/* Encodes the list on top of the stack as elements of a repeated field. If keys is not 0, the stack
 * holds, from that index on, the table key to read for each field of an element.
 * Stack: [-0, +0]. Raises: a value of the wrong type. */
void protobuf_encode_elements(lua_State *L, struct protobuf_encoder *e,
                              const ProtobufCFieldDescriptor *field, int keys);
/* Appends the complete output to a spool and empties the spools that the encoded table refers to.
 * That table must still be reachable. Errors: same as spool_add(). */
enum err protobuf_encoder_finish(struct protobuf_encoder *e, struct spool *out);

#endif
