#include "base/alloc.h"

#include <stdckdint.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>

#include "base/assert.h"

static void *check_allocation(void *memory, size_t size_bytes)
{
    if (memory == NULL && size_bytes > 0) {
        crash_with("moonkeeper: out of memory allocating %zu bytes\n", size_bytes);
    }
    return memory;
}

void *alloc_bytes(size_t size_bytes)
{
    return check_allocation(malloc(size_bytes), size_bytes);
}

void *alloc_zeroed(size_t count, size_t size_bytes)
{
    return check_allocation(calloc(count, size_bytes), size_bytes);
}

void *alloc_resize(void *old, size_t count, size_t size_bytes)
{
    size_t total;
    if (ckd_mul(&total, count, size_bytes)) {
        check_allocation(NULL, SIZE_MAX); /* Aborts. */
    }
    return check_allocation(realloc(old, total), total);
}

char *alloc_string(const char *text)
{
    size_t size = strlen(text) + 1;
    return memcpy(alloc_bytes(size), text, size);
}
