#include "script/core/open_lines.h"

#include <string.h>

#include "base/hash.h"

static void remove_at(struct open_lines *lines, size_t index)
{
    lines->count--;
    uint64_t *slot = &lines->path_hashes[index];
    memmove(slot, slot + 1, (lines->count - index) * sizeof *slot);
}

/* Returns false if the hash is absent. */
static bool remove_hash(struct open_lines *lines, uint64_t hash)
{
    for (size_t i = 0; i < lines->count; i++) {
        if (lines->path_hashes[i] == hash) {
            remove_at(lines, i);
            return true;
        }
    }
    return false;
}

bool open_lines_note_append(struct open_lines *lines, const char *path, struct bytes data)
{
    const uint64_t hash = hash_bytes(bytes_of_string(path));
    const bool was_open = remove_hash(lines, hash);
    const bool is_open = data.size > 0 ? data.data[data.size - 1] != '\n' : was_open;
    if (is_open) {
        if (lines->count == OPEN_LINES_MAX) {
            remove_at(lines, 0);
        }
        lines->path_hashes[lines->count++] = hash;
    }
    return was_open;
}
