#include "net/peer/foreign_hosts.h"

#include <stdio.h>
#include <string.h>

static bool is_active(const struct foreign_host *entry, uint64_t now_us)
{
    return entry->host[0] != 0 && now_us - entry->last_us < FOREIGN_FORGET_US;
}

void foreign_hosts_record(struct foreign_hosts *table, const char *host, uint64_t now_us)
{
    struct foreign_host *unused = NULL;
    for (unsigned i = 0; i < FOREIGN_HOSTS_MAX; i++) {
        struct foreign_host *entry = &table->at[i];
        if (!is_active(entry, now_us)) {
            if (unused == NULL) {
                unused = entry;
            }
        } else if (strcmp(entry->host, host) == 0) {
            entry->last_us = now_us;
            return;
        }
    }
    if (unused != NULL) {
        *unused = (struct foreign_host){.first_us = now_us, .last_us = now_us};
        snprintf(unused->host, sizeof unused->host, "%s", host);
    }
}

void foreign_hosts_list(const struct foreign_hosts *table, uint64_t now_us, struct buffer *out)
{
    const char *separator = "";
    for (unsigned i = 0; i < FOREIGN_HOSTS_MAX; i++) {
        const struct foreign_host *entry = &table->at[i];
        if (is_active(entry, now_us) && entry->last_us - entry->first_us >= FOREIGN_PERSIST_US) {
            buffer_add_format(out, "%s%s", separator, entry->host);
            separator = ", ";
        }
    }
}
