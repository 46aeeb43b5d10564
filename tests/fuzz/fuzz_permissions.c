/* Fuzzes Authorization header parsing and kv permission checks. The input is a string (used as both
 * header and command name), a NUL byte and the arguments. An unauthenticated client must always be
 * denied and the owner always allowed. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "auth/permissions.h"
#include "auth/token.h"
#include "base/assert.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

/* ["write a/", "lock a"] */
static const char permissions[] = "\x92\xa8write a/\xa6lock a";

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    const uint8_t *end = size > 0 ? memchr(data, 0, size) : NULL;
    struct bytes word = bytes_of(data, end != NULL ? (size_t)(end - data) : size);
    struct buffer header = {0}, token = {0};
    buffer_add_bytes(&header, word);
    if (token_from_authorization(buffer_text(&header), &token)) {
        uint8_t hash[TOKEN_HASH_BYTES];
        token_hash(buffer_bytes(&token), hash);
        ASSERT(token.size <= size);
    }
    const struct machine_request q = {.machine = bytes_of_string("kv"),
                                      .name = word,
                                      .args = end != NULL ? bytes_of(end + 1, size - word.size - 1)
                                                          : bytes_of("", 0)};
    const struct user user = {.permissions = bytes_of(permissions, sizeof permissions - 1)};
    struct errmsg errmsg = {""};
    ASSERT(user_authorize(&user_unauthenticated, &q, &errmsg) == ERR_DENIED);
    ASSERT(user_authorize(&user_owner, &q, &errmsg) == ERR_OK);
    ASSERT(user_authorize(&user, &q, &errmsg) == ERR_OK || errmsg.text[0] != 0);
    buffer_close(&header);
    buffer_close(&token);
    return 0;
}
