// A Redis module that saves global data before and after the keys, as Redis Stack's modules do.
#include <stddef.h>
#include <stdint.h>

static int (*get_api)(const char *name, void *function);

static void *api(const char *name) {
    void *function;
    get_api(name, &function);
    return function;
}

// Without redismodule.h: a function of the API, by its name and the types of its arguments.
#define API(name, ...) ((void *(*)(void *, __VA_ARGS__))api("RedisModule_" #name))

static void save(void *file, int when) {
    static const char compressible[1000];
    API(SaveUnsigned, uint64_t)(file, 0);
    API(SaveSigned, int64_t)(file, -1);
    API(SaveFloat, float)(file, 1.5);
    API(SaveDouble, double)(file, 2.5);
    API(SaveStringBuffer, const char *, size_t)(file, "12", 2);
    API(SaveStringBuffer, const char *, size_t)(file, compressible, sizeof compressible);
}

int RedisModule_OnLoad(void **context) {
    enum { BEFORE_KEYS = 1, AFTER_KEYS = 2 };
    struct {
        uint64_t version;
        void *unused[7];
        void *aux_save;
        int aux_save_triggers;
    } methods = {.version = 2, .aux_save = save, .aux_save_triggers = BEFORE_KEYS | AFTER_KEYS};

    get_api = context[0];
    API(SetModuleAttribs, const char *, int, int)(context, "global", 1, 1);
    return !API(CreateDataType, const char *, int, void *)(context, "scdtype00", 0, &methods);
}
