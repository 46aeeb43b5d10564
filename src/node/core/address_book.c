#include "node/core/address_book.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "store/small_file.h"

static const char file_name[] = "addresses"; /* One line per record: ID VERSION ADDRESS. */

/* Offline updates on different hosts can produce equal versions. Comparing the text makes all nodes
 * choose the same address. */
static bool supersedes(const struct address_record *record, uint64_t version, const char *address)
{
    return record->version > version ||
           (record->version == version && strcmp(record->address, address) > 0);
}

const struct address_record *address_book_find(const struct address_book *book,
                                               const struct membership_member *member)
{
    for (uint32_t i = 0; i < book->count; i++) {
        const struct address_record *record = &book->at[i];
        if (record->id == member->id &&
            supersedes(record, member->address_version, member->address)) {
            return record;
        }
    }
    return NULL;
}

const char *address_book_resolve(const struct address_book *book,
                                 const struct membership_member *member)
{
    const struct address_record *record = address_book_find(book, member);
    return record != NULL ? record->address : member->address;
}

bool address_book_apply(const struct address_book *book, struct membership *members)
{
    bool changed = false;
    for (uint32_t i = 0; i < members->count; i++) {
        struct membership_member *member = &members->at[i];
        const struct address_record *record = address_book_find(book, member);
        if (record != NULL) {
            member->address_version = record->version;
            memcpy(member->address, record->address, sizeof member->address);
            changed = true;
        }
    }
    return changed;
}

/* Stores the record if it is the newest address known for a current member. Returns true if so. */
static bool add_record(struct address_book *book, const struct membership *members,
                       const struct address_record *record)
{
    const struct membership_member *member = membership_find(members, record->id);
    if (member == NULL || !supersedes(record, member->address_version, member->address)) {
        return false;
    }
    const struct address_record *known = address_book_find(book, member);
    if (known != NULL && !supersedes(record, known->version, known->address)) {
        return false;
    }
    /* Drop this member's old record and the records of former members. At most one record per
     * current member remains, which guarantees a free slot. */
    for (uint32_t i = book->count; i-- > 0;) {
        if (book->at[i].id == record->id || membership_find(members, book->at[i].id) == NULL) {
            book->at[i] = book->at[--book->count];
        }
    }
    book->at[book->count++] = *record;
    return true;
}

bool address_book_merge(struct address_book *book, const struct membership *members,
                        const struct membership *source)
{
    bool changed = false;
    for (uint32_t i = 0; i < source->count; i++) {
        const struct membership_member *m = &source->at[i];
        struct address_record record = {.id = m->id, .version = m->address_version};
        memcpy(record.address, m->address, sizeof record.address);
        if (record.version > 0 && add_record(book, members, &record)) {
            changed = true;
        }
    }
    return changed;
}

/* Returns the start of the next line, or NULL if the line is malformed. */
static const char *parse_record(const char *line, struct address_record *out)
{
    char *rest;
    out->id = strtoull(line, &rest, 16);
    out->version = strtoull(rest, &rest, 10);
    if (*rest++ != ' ') {
        return NULL;
    }
    size_t size = strcspn(rest, "\n");
    if (size > MEMBER_ADDRESS_MAX || rest[size] != '\n') {
        return NULL;
    }
    memcpy(out->address, rest, size);
    out->address[size] = 0;
    return rest + size + 1;
}

/* Returns false if the text is malformed. */
static bool parse_book(const char *text, struct address_book *out)
{
    while (*text != 0) {
        if (out->count == RAFT_MEMBERS_MAX) {
            return false;
        }
        text = parse_record(text, &out->at[out->count++]);
        if (text == NULL) {
            return false;
        }
    }
    return true;
}

enum err address_book_load(const struct fs_port *fs, const struct log *log,
                           struct address_book *out, struct errmsg *errmsg)
{
    struct buffer text = {0};
    *out = (struct address_book){.count = 0};
    enum err e = small_file_read(fs, file_name, &text, errmsg);
    if (e == ERR_OK && !parse_book(buffer_text(&text), out)) {
        e = ERR_CORRUPT;
    }
    if (e == ERR_CORRUPT || e == ERR_IO) {
        log_warn(log,
                 "ignoring a damaged file; if peers are unreachable, rerun moonkeeper members "
                 "update --offline",
                 log_text("file", file_name));
        out->count = 0;
        e = ERR_OK;
    }
    buffer_close(&text);
    return e == ERR_NOT_FOUND ? ERR_OK : e;
}

enum err address_book_save(const struct fs_port *fs, const struct membership *members,
                           struct errmsg *errmsg)
{
    struct buffer text = {0};
    for (uint32_t i = 0; i < members->count; i++) {
        const struct membership_member *m = &members->at[i];
        buffer_add_format(&text, "%016" PRIx64 " %" PRIu64 " %s\n", m->id, m->address_version,
                          m->address);
    }
    enum err e = small_file_replace(fs, file_name, &text, errmsg);
    buffer_close(&text);
    return e;
}
