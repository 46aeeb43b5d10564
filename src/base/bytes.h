/* Byte string types and their ownership.
 *
 *   struct bytes   borrowed view, valid as long as the underlying memory
 *   struct blob    immutable bytes with a thread-safe reference count
 *   struct slice   view that owns a reference to its blob
 *   struct buffer  growable array
 *
 * A received frame is a single blob. The log cache, disk writes and outgoing messages hold slices
 * of that blob, so entry bodies are not copied. */
#ifndef MK_BASE_BYTES_H
#define MK_BASE_BYTES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

struct bytes {
    const uint8_t *data;
    size_t size;
};

static inline struct bytes bytes_of(const void *data, size_t size_bytes)
{
    return (struct bytes){.data = (const uint8_t *)data, .size = size_bytes};
}
struct bytes bytes_of_string(const char *text);
bool bytes_equal(struct bytes a, struct bytes b);
/* Returns true if b equals the C string text. */
static inline bool bytes_is(struct bytes b, const char *text)
{
    const size_t size = strlen(text);
    return b.size == size && (size == 0 || memcmp(b.data, text, size) == 0);
}
/* Compares lexicographically as unsigned bytes. Returns <0, 0 or >0. */
int bytes_compare(struct bytes a, struct bytes b);

struct blob {
    _Atomic uint32_t references;
    size_t size;
    /* Optional. Called on the thread that drops the last reference, before the blob is freed. */
    void (*on_free)(struct blob *b);
    uint8_t data[];
};

/* Allocates an uninitialized blob with a reference count of 1. */
struct blob *blob_new(size_t size_bytes);
struct blob *blob_copy(struct bytes from);
struct blob *blob_ref(struct blob *b);
/* Accepts NULL. */
void blob_unref(struct blob *b);

/* A zero-initialized slice is empty and holds no reference. */
struct slice {
    struct blob *owner;
    const uint8_t *data;
    size_t size;
};

/* Returns a slice holding a new reference to b. [offset, offset + size) must lie within b. */
struct slice slice_of(struct blob *b, size_t offset_bytes, size_t size_bytes);
/* Returns a slice of the entire blob, taking over the caller's reference. */
struct slice slice_of_take(struct blob *b);
struct slice slice_copy(struct bytes from);
struct slice slice_ref(struct slice s);
/* Drops the reference and zeroes *s. */
void slice_close(struct slice *s);
static inline struct bytes slice_bytes(struct slice s)
{
    return (struct bytes){.data = s.data, .size = s.size};
}

/* A zero-initialized buffer is empty. Free it with buffer_close(). */
struct buffer {
    uint8_t *data;
    size_t size;
    size_t capacity;
};

void buffer_close(struct buffer *b);
/* Reserves size_bytes at the end of the buffer and returns a pointer to that space, which is never
 * NULL. Does not change size. */
uint8_t *buffer_reserve(struct buffer *b, size_t size_bytes);
void buffer_add(struct buffer *b, const void *data, size_t size_bytes);
void buffer_add_bytes(struct buffer *b, struct bytes from);
void buffer_add_u8(struct buffer *b, uint8_t value);
void buffer_add_format(struct buffer *b, const char *format, ...)
    __attribute__((format(printf, 2, 3)));
/* Removes the first size_bytes bytes. */
void buffer_consume(struct buffer *b, size_t size_bytes);
static inline void buffer_clear(struct buffer *b)
{
    b->size = 0;
}
static inline struct bytes buffer_bytes(const struct buffer *b)
{
    return (struct bytes){.data = b->data, .size = b->size};
}
/* Returns the contents as a borrowed C string. The terminator is not included in size. */
const char *buffer_text(struct buffer *b);

#endif
