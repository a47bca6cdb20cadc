/* A Vulkan driver that wraps lavapipe. It advertises a card of ADVERTISED_BYTES, but allocates only LIMIT_FILE's bytes.
 *
 * Memory type 0 is the card's, and type 1 is pinned RAM, which has no limit. No Vulkan headers are needed. */
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { DEVICE_LOCAL = 1, HOST_CACHED = 8, OUT_OF_DEVICE_MEMORY = -2, MEMORY_BUDGET = 1000237000, MAX_BLOCKS = 4096 };
typedef struct { uint32_t n_types; struct { uint32_t flags, heap; } types[32];
                 uint32_t n_heaps; struct { uint64_t size; uint32_t flags; } heaps[16]; } Memory;
typedef struct Chain { int type; struct Chain *next; } Chain;
typedef struct { Chain chain; Memory memory; } Memory2;
typedef struct { Chain chain; uint64_t budget[16], usage[16]; } Budget;
typedef struct { Chain chain; uint64_t size; uint32_t memory_type; } Allocation;
typedef struct { uint64_t size, alignment; uint32_t memory_types; } Requirements;
typedef void *(*Lookup)(void *, const char *);

static void (*real_memory)(void *, Memory *), (*real_memory2)(void *, Memory2 *), (*real_free)(void *, void *, void *);
static void (*real_requirements)(void *, void *, Requirements *);
static int (*real_allocate)(void *, Allocation *, void *, void **);
static Lookup real_device_lookup;
static struct { void *handle; uint64_t size; } blocks[MAX_BLOCKS];
static uint64_t used_bytes;

static void *lavapipe(const char *name) { return dlsym(dlopen(getenv("LAVAPIPE"), RTLD_NOW), name); }
static uint64_t advertised_bytes(void) { return strtoull(getenv("ADVERTISED_BYTES"), NULL, 10); }

static uint64_t limit_bytes(void) {
    unsigned long long size = 0;
    FILE *file = fopen(getenv("LIMIT_FILE"), "r");
    if (!file || fscanf(file, "%llu", &size) != 1) abort();
    fclose(file);
    return size;
}

static void add_card(Memory *memory) {
    memory->n_types = memory->n_heaps = 2;
    memory->types[1].flags = memory->types[0].flags & ~DEVICE_LOCAL;
    memory->types[0].flags &= ~HOST_CACHED;
    memory->types[1].heap = 1;
    memory->heaps[1].size = memory->heaps[0].size;
    memory->heaps[1].flags = 0;
    memory->heaps[0].size = advertised_bytes();
}

static void get_memory(void *gpu, Memory *memory) { real_memory(gpu, memory); add_card(memory); }

static void get_memory2(void *gpu, Memory2 *out) {
    real_memory2(gpu, out);
    add_card(&out->memory);
    for (Chain *link = out->chain.next; link; link = link->next)
        if (link->type == MEMORY_BUDGET) *(Budget *)link = (Budget){*link, {advertised_bytes()}, {used_bytes}};
}

static void get_requirements(void *device, void *buffer, Requirements *out) {
    real_requirements(device, buffer, out);
    out->memory_types = 3;
}

static int allocate(void *device, Allocation *request, void *callbacks, void **handle) {
    uint64_t size = request->memory_type ? 0 : request->size;
    if (size && used_bytes + size > limit_bytes()) return OUT_OF_DEVICE_MEMORY;
    int result = real_allocate(device, &(Allocation){request->chain, request->size, 0}, callbacks, handle), slot = 0;
    if (result || !size) return result;
    while (blocks[slot].handle) if (++slot == MAX_BLOCKS) abort();
    blocks[slot].handle = *handle;
    used_bytes += blocks[slot].size = size;
    return 0;
}

static void release(void *device, void *handle, void *callbacks) {
    for (int slot = 0; handle && slot < MAX_BLOCKS; slot++)
        if (blocks[slot].handle == handle) used_bytes -= blocks[slot].size, blocks[slot].handle = NULL;
    real_free(device, handle, callbacks);
}

static void *intercept(const char *name, void *function);
static void *device_lookup(void *device, const char *name) { return intercept(name, real_device_lookup(device, name)); }

static void *intercept(const char *name, void *function) {
#define WRAP(NAME, REAL, WRAPPER) if (function && !strcmp(name, NAME)) return REAL = function, WRAPPER
    WRAP("vkGetDeviceProcAddr", real_device_lookup, device_lookup);
    WRAP("vkGetPhysicalDeviceMemoryProperties", real_memory, get_memory);
    WRAP("vkGetPhysicalDeviceMemoryProperties2", real_memory2, get_memory2);
    WRAP("vkGetBufferMemoryRequirements", real_requirements, get_requirements);
    WRAP("vkAllocateMemory", real_allocate, allocate);
    WRAP("vkFreeMemory", real_free, release);
    return function;
}

int vk_icdNegotiateLoaderICDInterfaceVersion(uint32_t *version) {
    return ((int (*)(uint32_t *))lavapipe("vk_icdNegotiateLoaderICDInterfaceVersion"))(version);
}

void *vk_icdGetInstanceProcAddr(void *instance, const char *name) {
    return intercept(name, ((Lookup)lavapipe("vk_icdGetInstanceProcAddr"))(instance, name));
}
