#include "guardian/proxies.h"

#include "os/process/proc.h"

/* Values of guardian_page.proxies other than a process ID. An unconfirmed slot has no known proxy,
 * but its program may still be running. */
enum { SLOT_FREE = 0, SLOT_UNCONFIRMED = -1 };

bool proxies_has(const struct guardian_page *page, pid_t pid)
{
    for (size_t i = 0; i < GUARDIAN_PROXIES_MAX; i++) {
        if (page->proxies[i] == pid) {
            return true;
        }
    }
    return false;
}

void proxies_on_exit(struct guardian_page *page, pid_t pid, int status)
{
    if (pid <= 0) {
        return;
    }
    for (size_t i = 0; i < GUARDIAN_PROXIES_MAX; i++) {
        if (page->proxies[i] == pid) {
            page->proxies[i] = status == 0 ? SLOT_FREE : SLOT_UNCONFIRMED;
        }
    }
}

bool proxies_settle(struct guardian_page *page)
{
    bool is_confirmed = true;
    for (size_t i = 0; i < GUARDIAN_PROXIES_MAX; i++) {
        if (page->proxies[i] != SLOT_FREE) {
            is_confirmed = false;
        }
        if (!process_is_child(page->proxies[i])) {
            page->proxies[i] = SLOT_FREE;
        }
    }
    return is_confirmed;
}
