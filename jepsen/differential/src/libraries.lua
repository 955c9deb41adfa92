-- Calls the function ARGV[1] with all combinations of edge cases, and describes each call in a line.
-- With a seed in ARGV[2], the arguments are random instead. Without arguments, it lists the functions.
-- The texts of errors are not compared.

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

-- Random source code for each kind of argument. `$` and a letter stand for another kind, and `#` for a
-- digit. The first alternative ends a recursion. `N` has no -0, which Lua 5.1 confuses with a constant 0.
local GRAMMAR = {
    ["*"] = "nil; true; false; $i; '$a$a'; {}; {$i}",
    i = "#; -#; ##; -##; #.#; -#.#; '#'",
    I = "$i; $i; $i; ##########; -##########; 2^5#",
    n = "#####; ##########; -##########; 1######### * 1#######; -1######### * 1########; 2^## + ###; $N",
    N = [[#; ###.###; -#.#1; #.#e#; #.###############e-1#; ####e##; -1#e###; ## / #; 2^##; -2^6#; 2^53 + #;
        0x#a#; 1#############; 1##############; 1################; 0.5 + ##; '##.#'; ' 0x## '; '#e#']],
    s = "'$a'; '$a$a$a'; '$a$a$a$a$a$a$a$a'; $N",
    a = [[a; b; l; A; #; #; \1##; \0##; \20#; \000; %; .; -; \032; \n; \r; \"; \\; (; ); e; x]],
    p = "'$q'; '$q$q'; '^$q$q'; '$q$q$q$q'; '($q$q)$q'; '$q($q)%1'; '$q$q$'",
    q = [=[a; .; .-; .*; a?; l+; %a*; %d+; %s; %w-; %W; %p; %c; %x; %u; %z; %.; [ab]; [^l]*; [%d-]; [a-l]+; ();
        %b(); %f[%a]; \000; \200; %; []=],
    r = "'$a'; '%0$a%1'; '%$a'; $N; {a = $N, b = false, l = $s}; function(...) return $v end",
    f = "'%$g$G'; '%$g#$G'; '%$g#.#$G'; '%.1#$G'; '%$G$a%$G'",
    g = [[-; +; 0; \035; \032; -0]],
    G = "d; i; u; o; x; X; c; e; E; f; g; G; s; q",
    t = "{$v}; {$N, $N, $N}; {$s, $s, $s, $s}; {$v, $v}; {a = $v}; {[$N] = $v}; {[#] = $v}",
    v = "$N; $N; $s; $s; $n; true; false; {}; {$v}; {a = $v}",
    B = "nil; 2; 8; 10; 16; 36; ##",
    j = [['$J'; '[$J, $J]'; '{"a": $J}'; ' $J$a']],
    J = [[#; -#; 0#; +#; #.#; #.; .#; #e#; #E-##; 0x#; 0x#p#; ####################; -inf; nan; Infinity; null;
        true; "$a$a"; "\\u00##"; "\\ud83d\\ude0#"; "\\$a"; [$J]; {}]],
    m = [['$M'; '$M$M$M'; '$M$M$M$M$M$M$M$M$M$M']],
    M = [[\0##; \12#; \14#; \16#; \19#; \20#; \20#; \21#; \22#; \255]],
    F = "'$k'; '>$k'; '<$k'; '!#$k$k'; '$k$k$k'",
    k = "b; B; h; H; i; I; i#; I#; l; L; T; f; d; s; c#; x",
    l = [['return $e'; 'local t = {$e, $e} return t[1], t[2]'; 'local x = $e x = x .. $e return x';
        'for i = #.#, -#, $o do if i > 1 then return i end end']],
    o = "1; 2; 0.1; -1; -0.3",
    e = [[#; #.#; 1e#; 1e1#; 0x#f; ##########; .#; "#"; "#.#"; "a"; "\\0##"; nil; true; ($e); $e $O $e; $e $O $e;
        $e $O $e; - $e; not $e; \035"a"; \035{$e}; ({$e, [1] = $e})[1]; ({[1] = $e, $e})[1]; ({$e, a = $e, [2] = $e})[2]; tostring($e);
        tonumber($e); select(-1, $e, $e); ("%s"):format($e)]],
    O = "+; -; *; /; %; %; ^; ..; ..; ==; ~=; <; <=; >; and; or",
}
local RANDOM_CALLS = 100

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
    redis.error_reply:s redis.sha1hex:s redis.status_reply:s echo:N echo:n concat:vv
    seeded:ni sorted:i]]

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
    -- Both sides write enough digits to identify the number, but with an exponent not always the same.
    echo = function(value)
        local text = redis.call("echo", value)
        return tonumber(text) == value, (string.gsub(text, "[%d.]+e", "e"))
    end,
    ipairs = function(...) return collect(ipairs(...)) end,
    loadstring = function(...) return loadstring(...)(1) end,
    pcall = function(...) return without_error(pcall(...)) end,
    seeded = function(seed, last)
        math.randomseed(seed)
        return math.random(), math.random(last), math.random(-9, last)
    end,
    -- Equal elements, which are not the same.
    sorted = function(count)
        local all = {}
        for at = 1, count % 100 do
            all[at] = at
        end
        table.sort(all, function(a, b) return a * a % 7 < b * b % 7 end)
        return table.concat(all, " ")
    end,
    tostring = function(...) return string.match(tostring(...), "^[^:]*") end,
    xpcall = function(...) return without_error(xpcall(...)) end,
    ["string.gfind"] = function(...) return collect(string.gfind(...)) end,
    ["string.gmatch"] = function(...) return collect(string.gmatch(...)) end,
})[name] or loadstring("return " .. name)()

-- Gives each case a function that makes its value.
local function compile(cases)
    local source = {}
    for at, case in ipairs(cases) do
        source[at] = "function() return " .. case.text .. " end"
    end
    for at, make in ipairs(assert(loadstring("return {" .. table.concat(source, ",") .. "}"))()) do
        cases[at].make = make
    end
end

local pools, lines = {}, {}

local function record(chosen)
    local texts, args = {}, {}
    for at, case in ipairs(chosen) do
        -- A random table may have NaN as a key, which is an error.
        local is_made, value = pcall(case.make)
        if not is_made then
            return
        end
        texts[at], args[at] = case.text, value
    end
    local result = results(pcall(call, unpack(args, 1, #chosen)))
    local changed = result ~= "error" and type(args[1]) == "table" and " " .. show(args[1]) or ""
    lines[#lines + 1] = name .. "(" .. table.concat(texts, ", ") .. ") => " .. result .. changed
end

local function visit(chosen)
    record(chosen)
    for _, case in ipairs(pools[#chosen + 1] or {}) do
        chosen[#chosen + 1] = case
        visit(chosen)
        chosen[#chosen] = nil
    end
end

-- The generator of Park and Miller. Its products are exact.
local state = tonumber(ARGV[2])
local function random(count)
    state = state * 48271 % 2147483647
    return state % count + 1
end

local CHOICES = {}
local function generate(kind, depth)
    CHOICES[kind] = CHOICES[kind] or split(GRAMMAR[kind] or POOLS[kind], "%s*([^;]+)")
    local text = CHOICES[kind][depth < 6 and random(#CHOICES[kind]) or 1]
    text = string.gsub(text, "#", function() return random(10) - 1 end)
    return (string.gsub(text, "%$(%a)", function(inner) return generate(inner, depth + 1) end))
end

kinds = split(kinds, ".")
if state then
    local cases = {}
    for at = 1, RANDOM_CALLS * #kinds do
        cases[at] = { text = generate(random(10) > 1 and kinds[(at - 1) % #kinds + 1] or "*", 0) }
    end
    compile(cases)
    for first = 1, #cases, #kinds do
        record({ unpack(cases, first, first + #kinds - 1) })
    end
else
    for at, kind in ipairs(kinds) do
        pools[at] = {}
        for index, text in ipairs(split(POOLS[kind], "%s*([^;]+)")) do
            pools[at][index] = { text = text }
        end
        compile(pools[at])
    end
    visit({})
end
return lines
