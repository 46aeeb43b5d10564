/* Encodes Lua tables in the Protocol Buffers wire format or its JSON mapping.
 *
 * Tables have the shape that protobuf_decode() produces, but may contain default values. A repeated
 * field may also be a spool of elements that were encoded earlier, and a string may be a buffer
 * from text_buffer_push(), which is emptied. The encoder writes directly from the descriptors,
 * because protobuf-c can pack only a complete message in one step. */
#ifndef MK_SCRIPT_PROTOBUF_ENCODE_H
#define MK_SCRIPT_PROTOBUF_ENCODE_H

#include <lua.h>

#include "script/protobuf/schema.h"
#include "script/protobuf/spool.h"

/* Initialize an encoder to zero and set is_json. Use it for one message or list. */
struct protobuf_encoder {
    bool is_json;
    bool continues_list;   /* The output follows earlier elements of the same list. */
    struct buffer out;     /* output, excluding the contents of spools */
    struct buffer splices; /* array of spools and their positions in out */
    size_t spliced_bytes;  /* total size of those spools */
    unsigned depth;        /* number of messages that have begun and not ended */
};

void protobuf_encoder_close(struct protobuf_encoder *e);

/* Encodes the table on top of the stack. Stack: [-0, +0]. Raises: a value of the wrong type. */
void protobuf_encode(lua_State *L, struct protobuf_encoder *e,
                     const ProtobufCMessageDescriptor *type);
/* Encodes the list on top of the stack as elements of a repeated field.
 * Stack: [-0, +0]. Raises: a value of the wrong type. */
void protobuf_encode_elements(lua_State *L, struct protobuf_encoder *e,
                              const ProtobufCFieldDescriptor *field);

enum { PROTOBUF_PACKED_FIELDS_MAX = 8 };
/* Like protobuf_encode_elements(), but reads a MessagePack array of maps, so that no Lua values are
 * created. ("Packed" does not refer to the packed fields of Protocol Buffers.) The elements must
 * have only scalar fields, and keys holds the map key of each, in the order of the descriptor.
 * Errors: INVALID, for example if the value of a bytes field is not a string. */
enum err protobuf_encode_packed(struct protobuf_encoder *e, const ProtobufCFieldDescriptor *field,
                                struct bytes elements, const struct bytes *keys);

/* Appends the complete output to a spool and empties the spools that the encoded table refers to.
 * That table must still be reachable. Errors: same as spool_add(). */
enum err protobuf_encoder_finish(struct protobuf_encoder *e, struct spool *out);

#endif
