/* Prints results in the format selected by --output. The functions are declared in client.h. */
#include <stdio.h>

#include "cli/client/client.h"
#include "cli/output.h"
#include "lua/json.h"
#include "wire/view.h"

int client_print(const struct cli *cli, struct bytes value)
{
    struct reader r = reader_of(value);
    enum wire_type type = reader_peek(&r);
    if (cli->output != OUTPUT_JSON && (type == WIRE_STR || type == WIRE_BIN)) {
        struct bytes text = read_str_or_bin(&r, value.size);
        output_data(stdout, text);
        fputc('\n', stdout);
        return EXIT_OK;
    }
    if (cli->output == OUTPUT_SIMPLE && view_is_nil(value)) {
        return EXIT_OK;
    }
    struct buffer text = {0};
    static const uint8_t nil = 0xc0; /* MessagePack nil, printed for an absent value */
    const struct json_style style = {.indent = cli->output != OUTPUT_SIMPLE ? 2 : 0,
                                     .lenient = true};
    enum err e = json_from_msgpack(value.size > 0 ? value : bytes_of(&nil, 1), &style, &text, NULL);
    if (e == ERR_OK) {
        puts(buffer_text(&text));
    }
    buffer_close(&text);
    return e == ERR_OK ? EXIT_OK : cli_fail(cli, e, "malformed reply from node", NULL);
}

void client_print_json_take(const struct cli *cli, struct open_map map)
{
    map_end(map);
    if (cli->output == OUTPUT_JSON) {
        client_print(cli, buffer_bytes(map.out));
    }
    buffer_close(map.out);
}

void client_print_changed(const struct cli *cli, bool changed)
{
    if (cli->output == OUTPUT_JSON) {
        printf("{\"changed\": %s}\n", changed ? "true" : "false");
    }
}
