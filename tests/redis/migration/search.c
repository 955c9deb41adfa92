// A Redis module with the commands through which a migration sees RediSearch. It indexes nothing.
//
// The hash "infos" has the reply of FT.INFO for each index, as JSON. The commands that RediSearch
// replicates are only passed on to replicas.
#include <stddef.h>

static int (*get_api)(const char *name, void *function);

static void *api(const char *name) {
    void *function;
    get_api(name, &function);
    return function;
}

// Without redismodule.h: a function of the API, by its name and the types of its arguments.
#define API(name, ...) ((void *(*)(__VA_ARGS__))api("RedisModule_" #name))

// RediSearch replies with simple strings.
static const char DESCRIBE[] =
    "local function simple(reply) "
    "  if type(reply) == 'string' then return {ok = reply} end "
    "  if type(reply) == 'table' then for at = 1, #reply do reply[at] = simple(reply[at]) end end "
    "  return reply "
    "end "
    "if #ARGV == 1 then return simple(redis.call('HKEYS', 'infos')) end "
    "return simple(cjson.decode(redis.call('HGET', 'infos', ARGV[2])))";

static int describe(void *context, void **args, int count) {
    void *reply = API(Call, void *, const char *, const char *, ...)(
        context, "EVAL", "ccv", DESCRIBE, "0", args, (size_t)count);
    API(ReplyWithCallReply, void *, void *)(context, reply);
    API(FreeCallReply, void *)(reply);
    return 0;
}

static int replicate(void *context, void **args, int count) {
    API(ReplicateVerbatim, void *)(context);
    API(ReplyWithSimpleString, void *, const char *)(context, "OK");
    return 0;
}

static void add(void *context, const char *name, void *handler, const char *flags) {
    API(CreateCommand, void *, const char *, void *, const char *, int, int, int)(
        context, name, handler, flags, 0, 0, 0);
}

int RedisModule_OnLoad(void **context) {
    get_api = context[0];
    API(SetModuleAttribs, void *, const char *, int, int)(context, "search", 1, 1);
    add(context, "FT._LIST", describe, "readonly");
    add(context, "FT.INFO", describe, "readonly");
    add(context, "FT._CREATEIFNX", replicate, "write");
    add(context, "FT._ALTERIFNX", replicate, "write");
    add(context, "FT._ALIASADDIFNX", replicate, "write");
    add(context, "_FT._DROPINDEXIFX", replicate, "write");
    return 0;
}
