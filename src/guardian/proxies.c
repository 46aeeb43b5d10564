#include "guardian/proxies.h"

#include "os/process/proc.h"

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
    for (size_t i = 0; pid > 0 && i < GUARDIAN_PROXIES_MAX; i++) {
        if (page->proxies[i] == pid) {
            page->proxies[i] = status == 0 ? 0 : -1;
        }
    }
}

bool proxies_settle(struct guardian_page *page)
{
    bool is_confirmed = true;
    for (size_t i = 0; i < GUARDIAN_PROXIES_MAX; i++) {
        is_confirmed &= page->proxies[i] == 0;
        if (!process_is_child(page->proxies[i])) {
            page->proxies[i] = 0;
        }
    }
    return is_confirmed;
}
