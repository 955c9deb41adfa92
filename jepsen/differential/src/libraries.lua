-- Calls the function ARGV[1] with all combinations of edge cases, and describes each call in a line.
-- Without arguments, it lists the functions. The texts of errors are not compared.

local POOLS = {
    -- Integers that fit 32 bits, and those that need 64. C leaves other conversions undefined.
    i = "nil; 0; 1; 2; 3; -1; -2; 7; -7; 1.9; -1.9; '2'; 'x'",
    I = "nil; 0; 1; 2; 6; 7; -1; -2; -7; 1.9; '2'; 2^31; -2^31-1; 2^32+1; 2^53; '4294967297'",
    n = [[nil; 0; -tonumber('0'); 1; -1; 2; 0.5; -2.5; 3.5; 255; 2^31; -2^31; 2^32+5; 1e15; 0.1+0.2;
        '0x10'; ' 1 '; 'x'; true]],
    N = "nil; 0; -tonumber('0'); 1; -1; 2; 0.5; -2.5; 10; 1e308; 1e-320; 1/0; -1/0; 0/0; '8'; 'x'",
    s = [[nil; ''; 'hello'; 'a.b%'; 'A\0\200\n"'; 12; 0.1+0.2; 1e15; {}]],
    p = [[nil; ''; 'l'; '.'; '^h'; 'l*'; '(l)(l)'; '()'; '%d+'; '%z'; '%g'; '%f[%w]'; '%bho'; '[a-'; '%';
        '(l)%1'; '[^l]-$'; 0.1+0.2]],
    r = [[nil; 'x'; '%0%0'; '%1'; '%2'; '%-%%'; 1/3; {l = 1/3, h = false}; string.upper;
        function() return 1/3 end]],
    f = [['%d'; '%5s'; '%s'; '%.2s'; '%q'; '%x'; '%c'; '%5.2f'; '%g'; '%e'; '%i'; '%u'; '%o'; '%+05d';
        '%%%s'; '%*'; '%'; '%.17g%s']],
    t = "nil; {}; {3, 1, 2}; {'b', 'a'}; {1/3, 1e15}; {1, 'a', {}}; {a = 1}; {[5] = 1}; 'x'",
    v = [[nil; true; false; 0; -1; 1/3; 1e15; 2^53; ''; 'a/\0\127\200'; '10'; ' 0x1F '; '1e2'; '1e'; '1_0';
        '0b1'; 'inf'; 'z'; {}; {1, {2}}; {a = 1}; {[2] = 1}; {[1/3] = 1}]],
    b = "nil; true; false",
    B = "nil; 2; 10; 16; 36; 1; 37",
    c = "nil; type; error; function(a, b) return a > b end; function(...) return arg.n, arg[1] end",
    j = [[nil; ''; '1'; '-0'; '1e999'; '01'; '[1,null]'; '{"a":{}}'; '"\\u0000\\n"'; '[1,]'; 'nul'; 1/3]],
    m = [[nil; ''; '\1\2'; '\145\192'; '\129\161a\195'; '\203\63\240\0\0\0\0\0\0'; '\162a'; '\193']],
    F = "nil; ''; 'b'; 'B'; '>h'; '<I3'; 'l'; 'f'; 'd'; 's'; 'c2'; 'c0'; 'x'; '!4bi'; 'i0'; '?'",
    l = [[nil; 'return 1'; 'return ...'; 'x x'; 'return "\\x41\\u{41}\\z \\q"'; 'return 1/3 .. -2^53']],
}

local FUNCTIONS = [[
    assert:vs error:v getmetatable:t ipairs:t pairs:t next:t rawequal:vv rawget:tv rawset:tvb select:ivb
    setmetatable:tt tonumber:vB tostring:v tostring:N type:v unpack:tii pcall:cv xpcall:cc loadstring:l
    math.abs:N math.acos:N math.asin:N math.atan:N math.atan2:NN math.ceil:N math.cos:N math.cosh:N
    math.deg:N math.exp:N math.floor:N math.fmod:NN math.frexp:N math.ldexp:Ni math.log:NB math.log10:N
    math.max:NN math.min:NN math.mod:NN math.modf:N math.pow:NN math.rad:N math.sin:N math.sinh:N
    math.sqrt:N math.tan:N math.tanh:N
    string.byte:sII string.char:ii string.find:spIb string.format:fvs string.gfind:sp string.gmatch:sp
    string.gsub:sprB string.len:s string.lower:s string.match:spI string.rep:si string.reverse:s
    string.sub:sII string.upper:s
    table.concat:tsi table.foreach:tc table.foreachi:tc table.getn:t table.insert:tib table.maxn:t
    table.remove:ti table.sort:tc
    bit.arshift:nn bit.band:nn bit.bnot:n bit.bor:nn bit.bswap:n bit.bxor:nn bit.lshift:nn bit.rol:nn
    bit.ror:nn bit.rshift:nn bit.tobit:n bit.tohex:ni
    cjson.decode:j cjson.encode:v cjson.encode:N cmsgpack.pack:v cmsgpack.pack:N cmsgpack.unpack:m
    cmsgpack.unpack_one:mi cmsgpack.unpack_limit:mii struct.pack:Fn struct.size:F struct.unpack:Fsi
    redis.error_reply:s redis.sha1hex:s redis.status_reply:s echo:N echo:n concat:vv]]

local function split(text, pattern)
    local parts = {}
    for part in string.gmatch(text, pattern) do
        parts[#parts + 1] = part
    end
    return parts
end

if not ARGV[1] then
    return split(FUNCTIONS, "%S+")
end

local function show(value)
    if type(value) == "number" then
        -- The last digit, and the sign of NaN, depend on the C library.
        return value ~= value and "nan" or string.format("%.15g", value)
    elseif type(value) == "string" then
        return "'" .. string.gsub(value, "^%-nan$", "nan") .. "'"
    elseif type(value) == "table" then
        local fields = {}
        for name, field in pairs(value) do
            fields[#fields + 1] = show(name) .. "=" .. show(field)
        end
        table.sort(fields)
        return "{" .. table.concat(fields, ",") .. "}"
    end
    return type(value) == "boolean" and tostring(value) or type(value)
end

local function results(is_ok, ...)
    return is_ok and show({ n = select("#", ...), ... }) or "error"
end

local name, kinds = string.match(ARGV[1], "(.*):(.*)")
local function collect(...)
    local all = {}
    for first, second in ... do
        all[#all + 1] = { first, second }
    end
    return all
end
local function without_error(is_ok, ...)
    return is_ok and { ... }
end
-- These return functions, addresses or the texts of errors, or aren't functions.
local call = ({
    concat = function(a, b) return a .. b, a .. -b ^ 2 .. #a end,
    echo = function(value) return redis.call("echo", value) end,
    ipairs = function(...) return collect(ipairs(...)) end,
    loadstring = function(...) return loadstring(...)(1) end,
    pcall = function(...) return without_error(pcall(...)) end,
    tostring = function(...) return string.match(tostring(...), "^[^:]*") end,
    xpcall = function(...) return without_error(xpcall(...)) end,
    ["string.gfind"] = function(...) return collect(string.gfind(...)) end,
    ["string.gmatch"] = function(...) return collect(string.gmatch(...)) end,
})[name] or loadstring("return " .. name)()

local pools, lines = {}, {}
for at, kind in ipairs(split(kinds, ".")) do
    pools[at] = {}
    for index, text in ipairs(split(POOLS[kind], "%s*([^;]+)")) do
        pools[at][index] = { text = text, make = loadstring("return " .. text) }
    end
end

local function visit(chosen)
    local texts, args = {}, {}
    for at, case in ipairs(chosen) do
        texts[at], args[at] = case.text, case.make()
    end
    local result = results(pcall(call, unpack(args, 1, #chosen)))
    local changed = result ~= "error" and type(args[1]) == "table" and " " .. show(args[1]) or ""
    lines[#lines + 1] = name .. "(" .. table.concat(texts, ", ") .. ") => " .. result .. changed
    for _, case in ipairs(pools[#chosen + 1] or {}) do
        chosen[#chosen + 1] = case
        visit(chosen)
        chosen[#chosen] = nil
    end
end
visit({})
return lines
