/* Fuzzes the conversion between Protocol Buffers and Lua tables. The first three bytes select the
 * service, the method and its request or response. An accepted message must survive a round trip
 * and have a valid JSON encoding. */
#include <jansson.h>
#include <lauxlib.h>

#include "base/assert.h"
#include "script/protobuf/decode.h"
#include "script/protobuf/encode.h"

enum { SELECTOR_BYTES = 3 };

static const ProtobufCMessageDescriptor *select_type(const uint8_t *selector)
{
    size_t count = 1;
    while (protobuf_services[count] != NULL) {
        count++;
    }
    const ProtobufCServiceDescriptor *service = protobuf_services[selector[0] % count];
    const ProtobufCMethodDescriptor *method = &service->methods[selector[1] % service->n_methods];
    return selector[2] % 2 == 0 ? method->input : method->output;
}

static void check_encodings(lua_State *L, const ProtobufCMessageDescriptor *type)
{
    struct protobuf_encoder wire = {0}, before = {.is_json = true}, after = {.is_json = true};
    protobuf_encode(L, &before, type);
    json_t *parsed = json_loadb((const char *)before.out.data, before.out.size, 0, NULL);
    ASSERT(parsed != NULL);
    protobuf_encode(L, &wire, type);
    ASSERT(protobuf_decode(L, type, buffer_bytes(&wire.out)) == ERR_OK);
    protobuf_encode(L, &after, type);
    ASSERT(bytes_equal(buffer_bytes(&before.out), buffer_bytes(&after.out)));
    protobuf_encoder_close(&wire);
    protobuf_encoder_close(&before);
    protobuf_encoder_close(&after);
    json_decref(parsed);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    if (size < SELECTOR_BYTES) {
        return 0;
    }
    lua_State *L = luaL_newstate();
    const ProtobufCMessageDescriptor *type = select_type(data);
    if (protobuf_decode(L, type, bytes_of(data + SELECTOR_BYTES, size - SELECTOR_BYTES)) ==
        ERR_OK) {
        check_encodings(L, type);
    }
    lua_close(L);
    return 0;
}
