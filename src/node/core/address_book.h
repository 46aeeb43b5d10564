/* Peer addresses that may be newer than the membership in this node's log.
 *
 * A node cannot rely on the log alone for addresses, because it needs them to receive the log.
 * Every `members update` therefore increments the member's address version, and the highest version
 * wins regardless of its source: the log, a roster (roster.h), or the file "addresses" that
 * `members update --offline` writes to the data directory. */
#ifndef MK_NODE_CORE_ADDRESS_BOOK_H
#define MK_NODE_CORE_ADDRESS_BOOK_H

#include "base/log.h"
#include "port/fs.h"
#include "wire/membership.h"

struct address_record {
    raft_id id;
    uint64_t version;
    char address[MEMBER_ADDRESS_MAX + 1];
};

struct address_book {
    uint32_t count;
    struct address_record at[RAFT_MEMBERS_MAX];
};

/* Returns the member's record if it supersedes the membership entry, otherwise NULL. */
const struct address_record *address_book_find(const struct address_book *book,
                                               const struct membership_member *member);
/* Returns the member's current address, borrowed from book or member. */
const char *address_book_resolve(const struct address_book *book,
                                 const struct membership_member *member);
/* Copies superseding records into members. Returns true if members changed. */
bool address_book_apply(const struct address_book *book, struct membership *members);
/* Stores each address in source that supersedes the corresponding address in members. Returns true
 * if any address was stored. */
bool address_book_merge(struct address_book *book, const struct membership *members,
                        const struct membership *source);

/* Reads the file "addresses". A missing or damaged file is treated as empty, because a wrong
 * address is a health problem that has its own remedy. log may be NULL. Blocks. Errors: BUSY. */
enum err address_book_load(const struct fs_port *fs, const struct log *log,
                           struct address_book *out, struct errmsg *errmsg);
/* Writes the addresses of members to the file. The caller must hold the data directory lock.
 * Blocks. Errors: IO, NO_SPACE. */
enum err address_book_save(const struct fs_port *fs, const struct membership *members,
                           struct errmsg *errmsg);

#endif
