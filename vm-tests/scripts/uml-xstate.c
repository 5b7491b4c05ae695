/* Preloaded into User-Mode Linux, so that it runs on processors with AMX.
 *
 * Linux 6.1 as a guest keeps 2,696 bytes of a process's extended registers, enough for AVX-512. The
 * host's ptrace gives out a prefix of that area, but takes back only all of it: 11,008 bytes with
 * AMX. So we pad what the guest writes. The host ignores the excess. Nothing is lost, because a
 * process must ask the host before it may use AMX, and a guest's process cannot.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/uio.h>

static long (*next_ptrace)(int, int, void *, void *);

/* Done early, because the guest kernel's stacks are too small for the dynamic linker. */
__attribute__((constructor)) static void find_ptrace(void) {
    next_ptrace = dlsym(RTLD_NEXT, "ptrace");
}

long ptrace(int request, int pid, void *address, void *data) {
    /* Only one thread of the guest's kernel calls ptrace. */
    static char area[1 << 16];
    struct iovec padded = {area, sizeof area};
    struct iovec *given = data;
    if (request == PTRACE_SETREGSET && address == (void *)NT_X86_XSTATE &&
        given->iov_len < sizeof area) {
        memcpy(area, given->iov_base, given->iov_len);
        data = &padded;
    }
    return next_ptrace(request, pid, address, data);
}
