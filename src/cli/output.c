#include "cli/output.h"

#include <unistd.h>

#include "base/json_text.h"

static void write_bytes(FILE *out, struct bytes data)
{
    if (data.size > 0) {
        fwrite(data.data, 1, data.size, out);
    }
}

void output_text(FILE *out, struct bytes text)
{
    struct buffer escaped = {0};
    text_add_printable(&escaped, text, TEXT_MULTILINE);
    write_bytes(out, buffer_bytes(&escaped));
    buffer_close(&escaped);
}

void output_data(FILE *out, struct bytes data)
{
    if (isatty(fileno(out))) {
        output_text(out, data);
    } else {
        write_bytes(out, data);
    }
}
