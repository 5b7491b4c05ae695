// What the tests share.
#include <assert.h>
#include <err.h>
#include <errno.h>
#include <ogee.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define EXPECT(wanted, call) do { \
        long got = (call); \
        if (got != (wanted)) errx(1, "line %d: got %ld: %s", __LINE__, got, ogee_last_error()); \
    } while (0)
#define LIST(...) ((const char *[]){__VA_ARGS__, NULL})
#define NEW(type, ...) (&OGEE_INIT(type, __VA_ARGS__))

// The result of the last `call`, or NULL if that has failed.
static char *result __attribute__((unused));

// ogee_call with arguments in the manner of printf, where ' stands for ".
static inline int call(ogee_client *client, const char *name, const char *format, ...) {
    char json[4096];
    va_list values;
    va_start(values, format);
    vsnprintf(json, sizeof json, format, values);
    va_end(values);
    for (char *quote; (quote = strchr(json, '\''));) *quote = '"';
    ogee_free(result);
    return ogee_call(client, name, json, &result);
}
