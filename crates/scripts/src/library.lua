-- Follows the code of a library, which is the body of the function `library`; see library.rs.
-- Calls the function that the last argument names. Without arguments, it lists the functions.
local wanted, listed, known, callback = table.remove(ARGV), {}, {}, nil
local api = setmetatable({}, { __index = redis })

local function describe(named)
    for key, value in pairs(named) do
        local kinds = { function_name = "string", description = "string", callback = "function", flags = "table" }
        assert(kinds[key], "unknown argument given to redis.register_function")
        assert(type(value) == kinds[key], key .. " argument given to redis.register_function must be a " .. kinds[key])
    end
    assert(named.function_name, "redis.register_function must get a function name argument")
    assert(named.callback, "redis.register_function must get a callback argument")
    local name = named.function_name:lower()
    assert(not known[name], "Function already exists in the library")
    known[name] = true
    table.insert(listed, { named.function_name, named.description or false, named.flags or {} })
end

function api.register_function(name, body, ...)
    local named = type(name) == "table" and name or { function_name = name, callback = body }
    if not wanted then
        assert(name ~= nil and select("#", ...) == 0, "wrong number of arguments to redis.register_function")
        describe(named)
    elseif named.function_name == wanted then
        callback = named.callback
    end
end

if not wanted then
    -- As in Redis, only the functions of a library may use these.
    for name in string.gmatch("call pcall setresp set_repl acl_check_cmd", "%S+") do
        api[name] = function()
            error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
        end
    end
    library(api, api)
    return listed
end
library(api, api)
function api.register_function()
    error("redis.register_function can only be called on FUNCTION LOAD command", 2)
end
return callback(KEYS, ARGV)
