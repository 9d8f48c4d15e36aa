/* C helpers for _fastapply.pyx: MessagePack readers and string builders.
 *
 * A reader returns the end of its value, or NULL if `p` is NULL or does not point to such a value. So calls can be
 * nested, and only the last result needs a check.
 */
#ifndef SMTPRAFT_FASTAPPLY_H
#define SMTPRAFT_FASTAPPLY_H

#include "../_fastlog.h"

typedef struct {
    const uint8_t *at;
    uint32_t size;
    int escaped; /* contains a character that JSON must escape */
} Text;

/* Read an unsigned integer. */
static inline const uint8_t *number_at(const uint8_t *p, const uint8_t *end, uint64_t *value) {
    if (p == NULL || p >= end) return NULL;
    if (p[0] < 0x80) {
        *value = p[0];
        return p + 1;
    }
    if (p[0] == 0xCC && end - p >= 2) {
        *value = p[1];
        return p + 2;
    }
    if (p[0] == 0xCD && end - p >= 3) {
        *value = load_u16(p + 1);
        return p + 3;
    }
    if (p[0] == 0xCE && end - p >= 5) {
        *value = load_u32(p + 1);
        return p + 5;
    }
    if (p[0] == 0xCF && end - p >= 9) {
        *value = load_u64(p + 1);
        return p + 9;
    }
    return NULL;
}

/* Read the length of an array. Its items follow. */
static inline const uint8_t *array_at(const uint8_t *p, const uint8_t *end, uint64_t *count) {
    if (p == NULL || p >= end) return NULL;
    if (p[0] >> 4 == 9) {
        *count = p[0] & 15;
        return p + 1;
    }
    if (p[0] == 0xDC && end - p >= 3) {
        *count = load_u16(p + 1);
        return p + 3;
    }
    return NULL;
}

/* Read the start of an array that has `count` items. */
static inline const uint8_t *fields_at(const uint8_t *p, const uint8_t *end, uint64_t count) {
    uint64_t found = 0;
    p = array_at(p, end, &found);
    return found == count ? p : NULL;
}

/* Read a string of printable ASCII. */
static inline const uint8_t *text_at(const uint8_t *p, const uint8_t *end, Text *text) {
    if (p == NULL || p >= end) return NULL;
    if (p[0] >> 5 == 5) {
        text->size = p[0] & 31;
        p += 1;
    } else if (p[0] == 0xD9 && end - p >= 2) {
        text->size = p[1];
        p += 2;
    } else if (p[0] == 0xDA && end - p >= 3) {
        text->size = load_u16(p + 1);
        p += 3;
    } else {
        return NULL;
    }
    if ((size_t)(end - p) < text->size) return NULL;
    text->at = p;
    text->escaped = 0;
    for (uint32_t place = 0; place < text->size; place++) {
        if (p[place] < 32 || p[place] > 126) return NULL;
        text->escaped |= p[place] == '"' || p[place] == '\\';
    }
    return p + text->size;
}

static PyObject *string(const Text *text) { return PyUnicode_DecodeASCII((const char *)text->at, text->size, NULL); }

/* Like `id_of_number` in types.py. */
static PyObject *id_of_number(uint64_t number) {
    char id[12];
    for (int place = 0; place < 12; place++) {
        id[place] = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"[number >> (55 - 5 * place) & 31];
    }
    return PyUnicode_DecodeASCII(id, sizeof id, NULL);
}

#define PUT(characters, count) (memcpy(to, characters, count), to += (count))
#define PUT_LITERAL(literal) PUT(literal, sizeof literal - 1)

/* The JSON that `Queue._end` writes for a single delivered recipient. No text may be `escaped`. */
static PyObject *delivered_json(const Text *address, uint64_t at_ms, const Text *status, const Text *reply) {
    static const char address_follows[] = "[{\"ordinal\":0,\"address\":\"";
    static const char time_follows[] =
        "\",\"state\":\"delivered\",\"attempts\":1,\"next_attempt_ms\":0,\"last_attempt_ms\":";
    static const char status_follows[] = ",\"last_status\":\"";
    static const char reply_follows[] = "\",\"last_reply\":\"";
    static const char end[] = "\"}]";
    char digits[20];
    size_t first = sizeof digits;
    do {
        digits[--first] = (char)('0' + at_ms % 10);
        at_ms /= 10;
    } while (at_ms);
    size_t size = sizeof address_follows + sizeof time_follows + sizeof status_follows + sizeof reply_follows +
                  sizeof end - 5 + address->size + (sizeof digits - first) + status->size + reply->size;
    PyObject *text = PyUnicode_New((Py_ssize_t)size, 127);
    if (text == NULL) return NULL;
    char *to = (char *)PyUnicode_1BYTE_DATA(text);
    PUT_LITERAL(address_follows);
    PUT(address->at, address->size);
    PUT_LITERAL(time_follows);
    PUT(digits + first, sizeof digits - first);
    PUT_LITERAL(status_follows);
    PUT(status->at, status->size);
    PUT_LITERAL(reply_follows);
    PUT(reply->at, reply->size);
    PUT_LITERAL(end);
    return text;
}

#endif
