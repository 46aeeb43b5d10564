/* Fuzzes route matching with a pattern and a path separated by a NUL byte. Captures must lie within
 * the path, and a valid pattern must compare equal to itself. */
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "base/assert.h"
#include "script/http/route.h"

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    char pattern[ROUTE_BYTES_MAX + 100], path[1024];
    const uint8_t *end = size > 0 ? memchr(data, 0, size) : NULL;
    size_t pattern_size = end != NULL ? (size_t)(end - data) : size;
    size_t path_size = end != NULL ? size - pattern_size - 1 : 0;
    pattern_size = pattern_size < sizeof pattern ? pattern_size : sizeof pattern - 1;
    path_size = path_size < sizeof path ? path_size : sizeof path - 1;
    memcpy(pattern, data, pattern_size);
    memcpy(path, end != NULL ? end + 1 : data, path_size);
    pattern[pattern_size] = path[path_size] = 0;
    struct errmsg errmsg = {0};
    if (route_check(pattern, &errmsg) != ERR_OK) {
        ASSERT(errmsg.text[0] != 0);
        return 0;
    }
    struct route_param parts[ROUTE_NAMES_MAX];
    int count = route_match(pattern, path, parts);
    ASSERT(count <= ROUTE_NAMES_MAX);
    for (int i = 0; i < count; i++) {
        ASSERT(parts[i].name.size > 0);
        ASSERT(parts[i].value.data >= (const uint8_t *)path);
        ASSERT(parts[i].value.data + parts[i].value.size <= (const uint8_t *)path + strlen(path));
    }
    ASSERT(route_compare(pattern, pattern) == 0);
    return 0;
}
