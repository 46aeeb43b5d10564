#include "wire/writer.h"

#include <string.h>

#include <msgpack/pack.h>

#include "base/assert.h"

/* Output callback for msgpack-c. It calls buffer_reserve() only if the buffer must grow. */
static inline int append(void *buffer, const char *data, size_t size_bytes)
{
    struct buffer *b = buffer;
    uint8_t *dest =
        b->capacity - b->size >= size_bytes ? b->data + b->size : buffer_reserve(b, size_bytes);
    if (size_bytes > 0) {
        memcpy(dest, data, size_bytes);
        b->size += size_bytes;
    }
    return 0;
}

/* A compound literal lets the compiler inline append() into msgpack-c's functions. */
#define PACKER(b) (&(msgpack_packer){.data = (b), .callback = append})

void write_nil(struct buffer *b)
{
    msgpack_pack_nil(PACKER(b));
}

void write_bool(struct buffer *b, bool value)
{
    if (value) {
        msgpack_pack_true(PACKER(b));
    } else {
        msgpack_pack_false(PACKER(b));
    }
}

void write_u64(struct buffer *b, uint64_t value)
{
    msgpack_pack_uint64(PACKER(b), value);
}

void write_i64(struct buffer *b, int64_t value)
{
    msgpack_pack_int64(PACKER(b), value);
}

void write_f64(struct buffer *b, double value)
{
    msgpack_pack_double(PACKER(b), value);
}

[[gnu::noinline]] static void write_any_str(struct buffer *b, struct bytes text)
{
    ASSERT(text.size <= UINT32_MAX);
    msgpack_pack_str(PACKER(b), text.size);
    write_raw(b, text);
}

void write_str(struct buffer *b, struct bytes text)
{
    enum { CODE_FIXSTR = 0xa0, FIXSTR_BYTES_MAX = 31 };
    /* Most strings are the names of fields, which need only one check for space. */
    if (text.size > 0 && text.size <= FIXSTR_BYTES_MAX && b->capacity - b->size > text.size) {
        uint8_t *dest = b->data + b->size;
        b->size += 1 + text.size;
        *dest = (uint8_t)(CODE_FIXSTR | text.size);
        memcpy(dest + 1, text.data, text.size);
    } else {
        write_any_str(b, text);
    }
}

void write_text(struct buffer *b, const char *text)
{
    write_str(b, bytes_of_string(text));
}

void write_bin(struct buffer *b, struct bytes data)
{
    ASSERT(data.size <= UINT32_MAX);
    msgpack_pack_bin(PACKER(b), data.size);
    write_raw(b, data);
}

void write_array(struct buffer *b, uint32_t count)
{
    msgpack_pack_array(PACKER(b), count);
}

void write_map(struct buffer *b, uint32_t count)
{
    msgpack_pack_map(PACKER(b), count);
}

void write_raw(struct buffer *b, struct bytes values)
{
    append(b, (const char *)values.data, values.size);
}

void write_text_field(struct buffer *b, const char *key, const char *value)
{
    write_text(b, key);
    write_text(b, value);
}

void write_u64_field(struct buffer *b, const char *key, uint64_t value)
{
    write_text(b, key);
    write_u64(b, value);
}

void write_bool_field(struct buffer *b, const char *key, bool value)
{
    write_text(b, key);
    write_bool(b, value);
}
