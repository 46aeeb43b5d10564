#include "script/hooks/commit_entry.h"

#include "wire/reader.h"

/* A command is encoded as [name, arguments]. */
static void parse_command(struct commit_entry *entry)
{
    struct entry_origin origin;
    struct reader r = reader_of(entry_command(entry->fields.payload, &origin));
    entry->user = origin.user;
    const uint32_t count = read_array(&r);
    if (count > 0) {
        entry->command = read_str_or_bin(&r, SIZE_MAX);
    }
    if (count > 1 && r.err == ERR_OK) {
        entry->arguments = bytes_of(r.at, reader_left(&r));
    }
}

void commit_entry_parse(struct bytes encoded, struct commit_entry *out)
{
    out->size_bytes = encoded.size;
    out->user = out->command = out->arguments = (struct bytes){0};
    out->is_valid = entry_decode(encoded, &out->fields) == ERR_OK;
    if (!out->is_valid) {
        out->fields = (struct entry){0};
    } else if (out->fields.kind == ENTRY_COMMAND) {
        parse_command(out);
    }
}
