/* Protobuf's wire format. Source: protobuf.dev/programming-guides/encoding.
 *
 * Invariant: only this file walks through messages of the edge node. A field's bytes lie within its message. */

#include "cinnabar.h"

enum { VARINT = 0, FIXED_64 = 1, WITH_LENGTH = 2, FIXED_32 = 5 };

static bool take_varint(ngx_str_t *rest, uint64_t *value) {
    *value = 0;
    for (unsigned shift = 0; shift < 64 && rest->len > 0; shift += 7) {
        u_char byte = *rest->data++;
        rest->len--;
        *value |= (uint64_t)(byte & 0x7f) << shift;
        if (byte < 0x80) return true;
    }
    return false;
}

bool wire_next(ngx_str_t *message, field_t *field) {
    ngx_str_t rest = *message;
    uint64_t tag, length = 0;
    if (!take_varint(&rest, &tag)) return false;
    *field = (field_t){.number = tag >> 3, .bytes = ngx_string("")};
    switch (tag & 7) {
    case VARINT:
        if (!take_varint(&rest, &field->value)) return false;
        break;
    case WITH_LENGTH:
        if (!take_varint(&rest, &length)) return false;
        break;
    case FIXED_64:
        length = 8;
        break;
    case FIXED_32:
        length = 4;
        break;
    default:
        return false;
    }
    if (length > rest.len) return false;
    if ((tag & 7) == WITH_LENGTH) field->bytes = (ngx_str_t){length, rest.data};
    *message = (ngx_str_t){rest.len - length, rest.data + length};
    return true;
}

u_char *wire_varint(u_char *out, uint64_t value) {
    for (; value >= 0x80; value >>= 7) *out++ = value | 0x80;
    *out++ = value;
    return out;
}
