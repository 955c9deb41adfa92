-- Builds the globals of scripts, once for each VM. They are those of Redis's Lua 5.1, and read-only.
-- Returns them, and the function that runs a script.
--
-- The watchdog interrupts Lua code and pattern matching, but no other library function. So every
-- function here must return after a few passes over the script's memory at most. Those that could
-- take longer are wrapped below, and Luau's additions to Lua 5.1 are left out.
--
-- The compiler inlines small local functions, so the level 2 of their errors is the script.
local host = ...
local find, format, gsub = string.find, string.format, string.gsub

local function pick(library, names)
    local picked = {}
    for name in string.gmatch(names, "%S+") do
        picked[name] = assert(library[name], name)
    end
    return picked
end

local globals = pick(_G, [[
    assert error getmetatable ipairs next pairs rawequal rawget rawset select type gcinfo]])
globals._G, globals._VERSION = globals, "Lua 5.1"
globals.math = pick(math, [[
    abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge log10 max min modf
    pi pow rad sin sinh sqrt tan tanh]])
globals.string = pick(string, "char len lower reverse upper")
globals.table = pick(table, "getn maxn")
globals.os = pick(os, "clock")
for name, value in pairs(pick(host, "bit cjson cmsgpack redis struct")) do
    globals[name] = value
end
globals.math.random, globals.math.randomseed = host.random, host.randomseed
globals.math.mod = math.fmod

function globals.tostring(...)
    -- Luau would write up to 17 digits.
    return if type((...)) == "number" then format("%.14g", ...) else tostring(...)
end

-- The collector needs no tuning here, so those options only return what they do in Redis.
local COLLECTOR_RESULTS = { collect = 0, step = true, stop = 0, restart = 0, setpause = 200, setstepmul = 200 }
function globals.collectgarbage(option)
    option = option or "collect"
    if option == "collect" or option == "step" then
        host.collect()
    end
    return if option == "count" then gcinfo() else assert(COLLECTOR_RESULTS[option], "invalid option")
end

function globals.setmetatable(value, ...)
    if type((...)) == "table" and (rawget((...), "__len") or rawget((...), "__iter")) then
        error("Redis ignores __len and __iter, but SageDB would call them; remove them", 2)
    end
    return setmetatable(value, ...)
end

---- Arguments that Luau reads differently

-- Whether Luau would turn a value into other text than Lua 5.1 does.
local function has_other_text(value)
    return type(value) == "number" and not (value % 1 == 0 and value < 1e14 and value > -1e14)
end

local function as_text(value)
    return if type(value) == "number" then format("%.14g", value) else value
end

function globals.tonumber(...)
    local value, base = ...
    if base == nil or tonumber(base) == 10 then
        return tonumber(...)
    end
    return tonumber(as_text(value), base)
end

-- Luau's positions in strings have 32 bits. In Redis, those beyond 64 bits become the least.
local function position(value)
    local number = tonumber(value)
    return if not number then value elseif number < 2 ^ 63 then math.clamp(number, -2 ^ 30, 2 ^ 30) else -2 ^ 30
end

-- Other counts and indexes have 32 bits, and the two would overflow differently.
local function int(value)
    local number = value and tonumber(value)
    if number and not (number < 2 ^ 31 and number >= -2 ^ 31) then
        error("number has no 32-bit representation", 2)
    end
    return value
end

function globals.unpack(values, first, last)
    return unpack(values, first and int(first), last and int(last))
end

function globals.math.ldexp(number, exponent)
    return math.ldexp(number, int(exponent))
end

function globals.string.rep(text, count)
    return string.rep(as_text(text), int(count))
end

function globals.table.remove(values, index)
    return table.remove(values, index and int(index))
end

-- For dialect.rs.
globals.__pack = table.pack
function globals.__reverse(count, ...)
    local values = { ... }
    for at = 1, count // 2 do
        values[at], values[count + 1 - at] = values[count + 1 - at], values[at]
    end
    return unpack(values, 1, count)
end
function globals.__key(items, key)
    if type(key) == "number" and key % 1 == 0 and key >= 1 and key <= items then
        error("a table constructor sets an index twice", 2)
    end
    return key
end
function globals.__text(value)
    return if has_other_text(value) then as_text(value) else value
end

for library, name in string.gmatch([[
    string.len string.lower string.reverse string.upper cjson.decode cmsgpack.unpack cmsgpack.unpack_one
    cmsgpack.unpack_limit
]], "(%w+)%.(%S+)") do
    local call = globals[library][name]
    globals[library][name] = function(text, ...)
        return call(as_text(text), ...)
    end
end

local sha1hex = globals.redis.sha1hex
function globals.redis.sha1hex(...)
    return if select("#", ...) == 1 then sha1hex(as_text(...)) else sha1hex(...)
end

function globals.string.sub(text, first, last)
    return string.sub(as_text(text), position(first), last and position(last))
end

function globals.string.byte(text, first, last)
    return string.byte(as_text(text), first and position(first), last and position(last))
end

-- Wraps a function whose format has `fields`, of which those that match `texts` take a string.
local function formatting(call, fields, texts)
    return function(layout, ...)
        local values, at = table.pack(...), 0
        local needs_text = false
        for index = 1, values.n do
            needs_text = needs_text or has_other_text(values[index])
        end
        if not needs_text then
            return call(as_text(layout), ...)
        end
        for letter in string.gmatch(layout, fields) do
            at += if letter == "%" then 0 else 1
            values[at] = if find(letter, texts) then as_text(values[at]) else values[at]
        end
        return call(as_text(layout), unpack(values, 1, values.n))
    end
end

-- Lua 5.1 treats some strings as C does: they end at a zero byte.
local function until_zero(text)
    local zero = find(text, "\0", 1, true)
    return if zero then string.sub(text, 1, zero - 1) else text
end

local function format_as_c(layout, ...)
    local text = format(layout, ...)
    if not find(text, "\0", 1, true) then
        return text
    end
    local values, at = { ... }, 0
    return (gsub(layout, "(%%[-+ #%d.]*(.?))", function(field, letter)
        if letter == "%" then
            return "%"
        end
        at += 1
        local value = values[at]
        if letter == "s" and type(value) == "string" then
            local is_copied = #value >= 100 and not find(field, ".", 1, true)
            return if is_copied then value else format(field, until_zero(value))
        end
        return until_zero(format(field, value))
    end))
end
globals.string.format = formatting(format_as_c, "%%[-+ #%d.]*(.?)", "[sq]")
globals.struct.pack = formatting(globals.struct.pack, "[^x%A]", "[sc]")

local unpack_struct = globals.struct.unpack
function globals.struct.unpack(layout, text, first)
    return unpack_struct(layout, as_text(text), first)
end

function globals.table.concat(values, separator, first, last)
    -- This also checks the arguments.
    local text = table.concat(values, as_text(separator), int(first), int(last))
    first, last = math.modf(first or 1), (math.modf(last or rawlen(values)))
    for index = first, last do
        if has_other_text(rawget(values, index)) then
            local texts = {}
            for at = first, last do
                table.insert(texts, (as_text(rawget(values, at))))
            end
            return table.concat(texts, as_text(separator))
        end
    end
    return text
end

function globals.table.insert(values, ...)
    if select("#", ...) == 2 and (tonumber(int((...))) or 1) < 1 then
        -- Lua 5.1 moves the elements up even then.
        for index = rawlen(values), math.modf((...)), -1 do
            rawset(values, index + 1, rawget(values, index))
        end
    end
    table.insert(values, ...)
end

function globals.math.log(number)
    return math.log(number)
end

---- Functions with any number of arguments

-- All arguments may be the same long string, which the function would parse or copy each time.
local function bounded(call)
    return function(...)
        local count = select("#", ...)
        if count > host.VALUES_MAX then
            error("too many arguments", 2)
        elseif count > 8 then
            local bytes = 0
            for _, argument in { ... } do
                bytes += if type(argument) == "string" then #argument else 0
            end
            if bytes > host.MEMORY_MAX then
                error("the arguments are too long", 2)
            end
        end
        return call(...)
    end
end

for library, name in string.gmatch([[
    math.max math.min string.char string.format bit.band bit.bor bit.bxor cmsgpack.pack struct.pack
    redis.log]], "(%w+)%.(%S+)") do
    globals[library][name] = bounded(globals[library][name])
end

---- Functions that call other functions in a loop. Each call must execute Lua code.

local function is_less(a, b)
    return a < b
end

-- The quicksort of Lua 5.1 (Sedgewick's, with the median of three), so that equal elements get the same
-- order.
local function sort(values, low, high, is_before)
    local function order(first, second)
        local is_wrong = is_before(values[second], values[first])
        if is_wrong then
            values[first], values[second] = values[second], values[first]
        end
        return is_wrong
    end
    while low < high do
        order(low, high)
        local middle = (low + high) // 2
        if high - low > 1 and not order(low, middle) then
            order(middle, high)
        end
        if high - low < 3 then
            return
        end
        local pivot, up, down = values[middle], low, high - 1
        values[middle], values[down] = values[down], pivot
        repeat
            up += 1
            while is_before(values[up], pivot) do
                assert(up <= high, "invalid order function for sorting")
                up += 1
            end
            down -= 1
            while is_before(pivot, values[down]) do
                assert(down >= low, "invalid order function for sorting")
                down -= 1
            end
            if up <= down then
                values[up], values[down] = values[down], values[up]
            end
        until down < up
        values[high - 1], values[up] = values[up], values[high - 1]
        -- The smaller part first, which bounds the recursion.
        if up - low < high - up then
            sort(values, low, up - 1, is_before)
            low = up + 1
        else
            sort(values, up + 1, high, is_before)
            high = up - 1
        end
    end
end

function globals.table.sort(values, compare)
    assert(compare == nil or type(compare) == "function", "bad argument #2 to 'sort' (function expected)")
    sort(values, 1, table.getn(values), compare or is_less)
end

function globals.table.foreach(values, call)
    for key, value in pairs(values) do
        local result = call(key, value)
        if result ~= nil then
            return result
        end
    end
end

function globals.table.foreachi(values, call)
    for index = 1, #values do
        local result = call(index, values[index])
        if result ~= nil then
            return result
        end
    end
end

---- Searches. Two loops in them take the product of the lengths of text and pattern.

local SHORT_PATTERN_BYTES, SEARCH_STEPS_MAX = 16, 2 ^ 30

local function is_long(text, pattern)
    return type(pattern) == "string" and #pattern > SHORT_PATTERN_BYTES and type(text) == "string"
end

-- The first loop repeats a set, such as `[a-z]*`.
local function check_sets(text, pattern)
    if is_long(text, pattern) and #text * #pattern > SEARCH_STEPS_MAX and find(pattern, "[", 1, true) then
        error("pattern too complex", 2)
    end
end

-- A search begins at the end of the text at the latest.
local function start(text, first)
    first = position(first)
    return if type(first) == "number" then math.min(first, #text + 1) else first
end

-- Lua 5.1 has no class `%g`.
local NO_CLASSES = { ["%g"] = "g", ["%G"] = "G" }
local function as_pattern(pattern)
    pattern = until_zero(as_text(pattern))
    return if find(pattern, "%%[gG]") then (gsub(pattern, "%%.", NO_CLASSES)) else pattern
end

-- The second one searches for a plain string.
function globals.string.find(text, pattern, first, is_plain)
    text, pattern = as_text(text), as_text(pattern)
    first = start(text, first)
    if is_plain or not find(until_zero(pattern), "[%^%$%*%+%?%.%(%[%%%-]") then
        return (if is_long(text, pattern) then host.find else find)(text, pattern, first, true)
    end
    check_sets(text, pattern)
    return find(text, as_pattern(pattern), first)
end

function globals.string.match(text, pattern, first)
    check_sets(text, pattern)
    text = as_text(text)
    return string.match(text, as_pattern(pattern), start(text, first))
end

function globals.string.gmatch(text, pattern)
    check_sets(text, pattern)
    return string.gmatch(as_text(text), as_pattern(pattern))
end
globals.string.gfind = globals.string.gmatch

function globals.string.gsub(text, pattern, replacement, most)
    check_sets(text, pattern)
    if type(replacement) == "string" and find(replacement, "%%[^%d%%]") then
        -- Lua 5.1 ignores a needless `%`, and Luau refuses it.
        replacement = gsub(replacement, "%%(%D)", function(escaped)
            return if escaped == "%" then "%%" else escaped
        end)
    elseif type(replacement) == "function" or type(replacement) == "table" then
        local given = replacement
        replacement = function(...)
            return as_text(if type(given) == "table" then given[...] else given(...))
        end
    end
    return gsub(as_text(text), as_pattern(pattern), as_text(replacement), int(most))
end

---- Errors. `host.caught` raises its own if the script has exceeded a limit.

local function unwrap(is_ok, ...)
    if is_ok then
        return true, ...
    end
    local problem = host.caught((...))
    local text = type(problem) == "table" and rawget(problem, "err")
    return false, if type(text) == "string" then text else problem
end

function globals.pcall(...)
    return unwrap(pcall(...))
end

function globals.xpcall(...)
    assert(select("#", ...) > 1, "bad argument #2 to 'xpcall' (value expected)")
    local call, handle = ...
    local function finish(is_ok, ...)
        if is_ok then
            return true, ...
        end
        local is_handled, result = unwrap(pcall(handle, host.caught((...))))
        return false, if is_handled then result else "error in error handling"
    end
    return finish(pcall(call))
end

-- An error that ends a script, with the line that raised it.
local function locate(problem)
    problem = host.caught(problem)
    if type(problem) ~= "table" then
        problem = "ERR " .. globals.tostring(problem)
    else
        problem = rawget(problem, "err")
    end
    local located = { err = if type(problem) == "string" then problem else "ERR unknown error" }
    for level = 2, 8 do
        if debug.info(level, "s") == "user_script" then
            located.line = debug.info(level, "l")
            break
        end
    end
    return located
end

---- The library `redis`

local redis = globals.redis
globals.server = redis

-- Executes a command of the current script.
local execute

-- Hands a command to the host of a coroutine. That is not possible in a metamethod, an iterator, or
-- a callback of a library function.
local function suspend(...)
    if not coroutine.isyieldable() then
        host.needs_thread()
    end
    host.execute(...)
    return coroutine.yield()
end

function globals.loadstring(...)
    if execute == suspend then
        -- The compiler can't be interrupted.
        host.needs_thread()
    end
    return host.loadstring(...)
end

function redis.pcall(...)
    return execute(...)
end

function redis.call(...)
    local reply = execute(...)
    if type(reply) == "table" and reply.err then
        error(reply)
    end
    return reply
end

function redis.error_reply(text)
    if type(text) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    text = gsub(until_zero(text), "^%-", "")
    local code, message = string.match(text, "^([^ ]*) (.*)")
    message = string.match(message or text, "[^\r\n].*") or ""
    message = string.match(message, ".*[^\r\n]") or ""
    return { err = if text == "" then "ERR" else (code or "ERR") .. " " .. message }
end

function redis.status_reply(text)
    if type(text) ~= "string" then
        return { err = "ERR wrong number or type of arguments" }
    end
    return { ok = text }
end

-- Each write is on the disks of a majority, whatever a script chooses.
function redis.set_repl() end
function redis.replicate_commands()
    return true
end
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3

---- No script can change a table that the next script sees.

local function freeze(value)
    if type(value) == "table" and not table.isfrozen(value) then
        table.freeze(value)
        freeze(getmetatable(value))
        for _, field in pairs(value) do
            freeze(field)
        end
    end
end

setmetatable(globals, {
    __index = function(_, name)
        error(`Script attempted to access nonexistent global variable '{name}'`, 2)
    end,
})
getmetatable("").__index = globals.string
freeze(getmetatable(""))
freeze(globals)

return globals, function(script, has_thread)
    execute = if has_thread then host.execute else suspend
    return xpcall(script, locate)
end
