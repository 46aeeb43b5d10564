/* The guardian's side of the page that it shares with its node (port/guardian_page.h). */
#ifndef MK_GUARDIAN_PAGE_H
#define MK_GUARDIAN_PAGE_H

#include <stdbool.h>
#include <stdint.h>

#include "base/err.h"
#include "port/guardian_page.h"

/* Maps a page to share with forked children. Errors: IO. */
enum err page_map(struct guardian_page **out, struct errmsg *errmsg);
void page_unmap(struct guardian_page *page);

/* Resets the page for a new node process and clears any partially written fields. If a promise was
 * partially written, sets guardian_is_new, as on the first start. */
void page_prepare(struct guardian_page *page, const uint8_t incarnation[16]);

/* Copies the peer list if it has changed since sequence *seen (initially 0) and no write is in
 * progress. In that case, updates *seen and returns true. out must hold GUARDIAN_PEERS_MAX
 * peers. */
bool page_read_peers(const struct guardian_page *page, uint32_t *seen, struct guardian_peer *out,
                     uint32_t *out_count);

#endif
