/* Fuzzes state machine loading. Loading must terminate and give the same result in two Lua states
 * with different string hash seeds. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "base/assert.h"
#include "machine/machine.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    struct machine_info info[2];
    struct errmsg errmsg[2] = {{.text = ""}, {.text = ""}};
    enum err e[2];
    for (int i = 0; i < 2; i++) {
        e[i] = machines_check(bytes_of(data, size), &info[i], &errmsg[i]);
    }
    if (e[0] != ERR_IO && e[1] != ERR_IO) {
        ASSERT(e[0] == e[1]);
        ASSERT(strcmp(errmsg[0].text, errmsg[1].text) == 0);
    }
    return 0;
}
