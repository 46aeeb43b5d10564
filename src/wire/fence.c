#include "wire/fence.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "wire/writer.h"

/* Parses a positive decimal number. Unlike strtoull(), rejects a sign or leading white space. */
static bool parse_token(const char *digits, uint64_t *out)
{
    if (digits[0] < '0' || digits[0] > '9') {
        return false;
    }
    char *end;
    errno = 0;
    *out = strtoull(digits, &end, 10);
    return *end == 0 && errno == 0 && *out != 0;
}

enum err fence_parse(const char *text, struct fence *out, struct errmsg *errmsg)
{
    *out = (struct fence){0};
    if (text == NULL) {
        return ERR_OK;
    }
    /* The name of a lock may contain colons, but must not be empty. */
    const char *colon = strrchr(text, ':');
    uint64_t token;
    if (colon == text || !parse_token(colon != NULL ? colon + 1 : text, &token)) {
        return err_format(
            errmsg, ERR_INVALID,
            "fence must be LOCK:TOKEN or TOKEN, as in backup:$MOONKEEPER_FENCE, not \"%s\"", text);
    }
    out->lock = bytes_of(text, colon != NULL ? (size_t)(colon - text) : 0);
    out->token = token;
    return ERR_OK;
}

void fence_write(const struct fence *f, struct buffer *out)
{
    if (fence_is_lock(f)) {
        write_text(out, "fence");
        write_map(out, 2);
        write_text(out, "name");
        write_str(out, f->lock);
        write_u64_field(out, "token", f->token);
    } else if (fence_is_option(f)) {
        write_u64_field(out, "fence", f->token);
    }
}

#define TENURE_PREFIX "run/s"

const char *fence_tenure_format(uint64_t tenure, char out[FENCE_TENURE_KEY_BYTES])
{
    snprintf(out, FENCE_TENURE_KEY_BYTES, TENURE_PREFIX "%" PRIu64, tenure);
    return out;
}

bool fence_tenure_parse(struct bytes key, uint64_t *out)
{
    const size_t number_at = strlen(TENURE_PREFIX);
    char text[FENCE_TENURE_KEY_BYTES] = "";
    if (key.size <= number_at || key.size >= sizeof text ||
        memcmp(key.data, TENURE_PREFIX, number_at) != 0) {
        return false;
    }
    memcpy(text, key.data, key.size);
    *out = strtoull(text + number_at, NULL, 10);
    /* strtoull() is lenient, so the key is accepted only if formatting the number reproduces it. */
    return bytes_is(key, fence_tenure_format(*out, text));
}
