#include "net/tls/memory.h"

#include <malloc.h>
#include <stdlib.h>

#include <openssl/crypto.h>

static _Thread_local int64_t *counter;

/* Includes the allocator's header, because parsed certificates consist of tiny blocks. */
static void count_block(void *block, int sign)
{
    if (counter != NULL && block != NULL) {
        *counter += sign * (int64_t)(malloc_usable_size(block) + sizeof(size_t));
    }
}

static void *on_malloc(size_t size, const char *file, int line)
{
    (void)file, (void)line;
    void *block = malloc(size);
    count_block(block, 1);
    return block;
}

static void *on_realloc(void *old, size_t size, const char *file, int line)
{
    (void)file, (void)line;
    count_block(old, -1);
    void *block = realloc(old, size);
    count_block(block, 1);
    return block;
}

static void on_free(void *block, const char *file, int line)
{
    (void)file, (void)line;
    count_block(block, -1);
    free(block);
}

void tls_memory_install(void)
{
    (void)CRYPTO_set_mem_functions(on_malloc, on_realloc, on_free);
}

void tls_memory_count(int64_t *bytes)
{
    counter = bytes;
}
