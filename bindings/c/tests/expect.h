// What the tests share.
#include <assert.h>
#include <err.h>
#include <errno.h>
#include <ogee.h>
#include <string.h>

#define EXPECT(wanted, call) do { \
        long got = (call); \
        if (got != (wanted)) errx(1, "line %d: got %ld: %s", __LINE__, got, ogee_last_error()); \
    } while (0)
#define LIST(...) ((const char *[]){__VA_ARGS__, NULL})
#define NEW(type, ...) (&OGEE_INIT(type, __VA_ARGS__))
