//! The part of the sandbox that is written in Lua.
//!
//! Stock Lua has no read-only tables, so a script sees each shared table through an empty proxy, and the functions that
//! bypass metatables are wrapped. The functions that catch errors are wrapped too, so that a halt passes through them.

/// The prelude's name in error positions.
pub const NAME: &str = "sandbox";

/// The prelude's source. It takes the libraries and helpers that are written in Rust, and whether scripts run inline.
/// It returns the scripts' environment and the entry points `run` and `load_library`.
pub const SOURCE: &str = r##"
local globals, helpers, is_inline = ...
local admit_loop, admit_match = helpers.admit_loop, helpers.admit_match
local examine, locate, poll = helpers.examine, helpers.locate, helpers.poll
local check_range, loadstring = helpers.check_range, helpers.loadstring

-- Lua's argument errors quote the name of the variable, so these keep the names of the functions.
local error, next, pairs, pcall, rawget, rawset = error, next, pairs, pcall, rawget, rawset
local select, setmetatable, tostring = select, setmetatable, tostring
local collectgarbage, type, unpack, xpcall = collectgarbage, type, unpack, xpcall
local create, resume, concat, insert = coroutine.create, coroutine.resume, table.concat, table.insert
local find, gmatch, gsub, match = string.find, string.gmatch, string.gsub, string.match
local coroutine, math, string, table, string_metatable = coroutine, math, string, table, getmetatable("")

-- As in patched releases of Redis, getfenv, setfenv and newproxy are absent (CVE-2025-46818).
for name in gmatch("assert error gcinfo getmetatable ipairs rawequal select tonumber tostring type", "%S+") do
  globals[name] = _G[name]
end
globals._VERSION, globals.os, globals.loadstring = _VERSION, {clock = os.clock}, loadstring
globals.coroutine, globals.math, globals.string, globals.table = coroutine, math, string, table
math.random, math.randomseed = helpers.random, helpers.randomseed

-- Read-only tables

local READ_ONLY = "Attempt to modify a readonly table"
local contents = {}
local function refuse() error(READ_ONLY, 2) end

-- getmetatable returns this table for every proxy.
local sealed = setmetatable({}, {__newindex = refuse, __metatable = false})
contents[sealed] = {}

local function protect(content)
  local proxy = setmetatable({}, {__index = content, __newindex = refuse, __metatable = sealed})
  contents[proxy] = content
  return proxy
end

function globals.rawset(...)
  if contents[(...)] then error(READ_ONLY, 0) end
  return rawset(...)
end

function globals.setmetatable(...)
  if contents[(...)] then error(READ_ONLY, 0) end
  return setmetatable(...)
end

function table.insert(...)
  if contents[(...)] then error(READ_ONLY, 0) end
  local _, position, value = ...
  if is_inline and (value ~= nil or select("#", ...) == 3) then admit_loop(position) end
  return insert(...)
end

function globals.rawget(target, key) return rawget(contents[target] or target, key) end

local function next_entry(target, key) return next(contents[target] or target, key) end
globals.next = next_entry

function globals.pairs(target)
  if contents[target] then return next_entry, target, nil end
  return pairs(target)
end

-- Catching errors

local function caught(problem)
  local visible, is_halted = examine(problem)
  if is_halted then error(nil, 0) end
  return visible
end

local function after_pcall(ok, ...)
  if ok then return true, ... end
  local problem = caught((...))
  if type(problem) == "table" then
    local line = problem.err
    if type(line) == "string" or type(line) == "number" then problem = line end
  end
  return false, problem
end

local function after_catch(ok, ...)
  if ok then return true, ... end
  return false, (caught((...)))
end

function globals.pcall(...) return after_pcall(pcall(...)) end

function globals.xpcall(body, handler)
  return after_catch(xpcall(body, function(problem)
    -- Lua disables the hook while it handles the hook's error, so nothing could stop the script's handler.
    local visible, is_halted = examine(problem)
    if not is_halted then return handler(visible) end
  end))
end

-- Each coroutine has its own instruction count, so a tree of short ones would never reach the hook.
local function create_polled(body)
  poll()
  return create(body)
end

local function after_wrapped(ok, ...)
  if ok then return ... end
  error(caught((...)), 3) -- Level 2 is the tail call to this function.
end

coroutine.create = create_polled
function coroutine.resume(...) return after_catch(resume(...)) end

function coroutine.wrap(body)
  local thread = create_polled(body)
  return function(...) return after_wrapped(resume(thread, ...)) end
end

-- When resume refuses to nest deeper, it creates this message outside of any protected call, where a failed allocation
-- would end the process. Keeping the string alive avoids that allocation.
contents["C stack overflow"] = false

-- Functions that are unsafe in Lua 5.1.5

function globals.unpack(list, first, last)
  -- The bounds would take up room on the stack that the results need.
  if first == nil and last == nil or type(list) ~= "table" then return unpack(list) end
  return unpack(list, check_range(#list, first, last))
end

-- The matcher recurses once for each quantifier, and has no limit of its own.
local QUANTIFIERS_MAX = 5000
local function check_pattern(pattern)
  if select(2, gsub(pattern, "[?*+-]", "", QUANTIFIERS_MAX + 1)) > QUANTIFIERS_MAX then error("pattern too complex") end
end

function string.find(text, pattern, start, is_plain)
  if not is_plain and type(pattern) == "string" and #pattern > QUANTIFIERS_MAX then check_pattern(pattern) end
  if is_inline then admit_match(text, pattern) end
  return find(text, pattern, start, is_plain)
end

function string.match(text, pattern, start)
  if type(pattern) == "string" and #pattern > QUANTIFIERS_MAX then check_pattern(pattern) end
  if is_inline then admit_match(text, pattern) end
  return match(text, pattern, start)
end

function string.gmatch(text, pattern)
  if type(pattern) == "string" and #pattern > QUANTIFIERS_MAX then check_pattern(pattern) end
  if is_inline then admit_match(text, pattern) end
  return gmatch(text, pattern)
end
string.gfind = string.gmatch

function string.gsub(text, pattern, replacement, count)
  if type(pattern) == "string" and #pattern > QUANTIFIERS_MAX then check_pattern(pattern) end
  if is_inline then admit_match(text, pattern) end
  return gsub(text, pattern, replacement, count)
end

-- Repeating an empty string takes time but no memory.
if is_inline then
  local rep = string.rep
  function string.rep(...)
    local _, count = ...
    admit_loop(count)
    return rep(...)
  end
end

-- The whole chunk is read before it is parsed, because the reader could restart the collector.
local function read_chunk(reader)
  local pieces = {}
  while true do
    local piece = reader()
    if piece == nil or piece == "" then return concat(pieces) end
    if type(piece) ~= "string" and type(piece) ~= "number" then error("reader function must return a string") end
    pieces[#pieces + 1] = piece
  end
end

function globals.load(reader, name)
  if type(reader) ~= "function" then
    error("bad argument #1 to 'load' (function expected, got " .. type(reader) .. ")", 2)
  end
  local ok, chunk = after_catch(pcall(read_chunk, reader))
  if not ok then return nil, chunk end
  return loadstring(chunk, name or "=(load)")
end

-- The collector's settings are shared by all scripts, so changes are accepted and ignored.
local IGNORED = {stop = 0, restart = 0, setpause = 200, setstepmul = 200}
function globals.collectgarbage(option, size)
  if type(option) == "string" then option = match(option, "^%Z*") end
  return IGNORED[option] or collectgarbage(option, size)
end

-- A Rust function cannot take the 8,000 arguments that unpack can produce, so these pass a long command in a table.
-- Only scripts that mention unpack get them, because a tail call to a Lua function loses the line number of an error.

local redis = globals.redis
local redis_call, redis_pcall = redis.call, redis.pcall

local function widen(direct, raises)
  return function(...)
    local count = select("#", ...)
    if count < 4000 then return direct(...) end
    return helpers.long_command({...}, count, raises)
  end
end
local wide_call, wide_pcall = widen(redis_call, true), widen(redis_pcall, false)

-- The environment

for name, value in next, globals do
  if type(value) == "table" then globals[name] = protect(value) end
end
-- Valkey's name for the same table.
globals.server = globals.redis
string_metatable.__metatable = protect({__index = globals.string})

local strict = {__index = function(_, name)
  if type(name) ~= "string" and type(name) ~= "number" then
    error("Second argument to luaProtectedTableError must be a string or number", 2)
  end
  error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
end}
setmetatable(globals, strict)

-- A library's functions share their environment with its top level, so the contents are exchanged for each run.
local view = {__index = globals, __newindex = refuse, __metatable = sealed}
local environment = setmetatable({}, view)
contents[environment], globals._G = globals, environment

local function on_error(problem)
  problem = locate(problem)
  return type(problem) == "table" and problem or tostring(problem)
end

local function split_inputs(first, ...)
  if first == 1 then return {(...)}, {select(2, ...)} end
  if type(first) == "table" then return first, ... end
  return {unpack({...}, 1, first)}, {select(first + 1, ...)}
end

-- Function libraries

local FLAGS = {"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"}
local FIELDS = {
  function_name = {"string", "a string"}, description = {"string", "a string"}, callback = {"function", "a function"},
  flags = {"table", "a table representing function flags"},
}
local lower = string.lower
local callbacks, declarations -- These are nil unless a library is being loaded.

local function fail(message) error({err = "ERR " .. message}) end

local function named_arguments(given)
  if type(given) ~= "table" then
    fail("calling redis.register_function with a single argument is only applicable to Lua table " ..
      "(representing named arguments).")
  end
  local named = {}
  for key, value in next, given do
    if type(key) ~= "string" then fail("named argument key given to redis.register_function is not a string") end
    local name = lower(key)
    local field = FIELDS[name] or fail("unknown argument given to redis.register_function")
    if type(value) == "number" then value = tostring(value) end
    if type(value) ~= field[1] then
      fail(name .. " argument " .. (name == "flags" and "" or "given ") .. "to redis.register_function must be " .. field[2])
    end
    named[name] = value
  end
  if not named.function_name then fail("redis.register_function must get a function name argument") end
  if not named.callback then fail("redis.register_function must get a callback argument") end
  return named.function_name, named.callback, named.description, named.flags
end

local function known_flags(given)
  local unknown, flags = {}, {}
  for at = 1, #given do unknown[type(given[at]) == "string" and lower(given[at])] = true end
  for at = 1, #FLAGS do
    if unknown[FLAGS[at]] then flags[#flags + 1], unknown[FLAGS[at]] = FLAGS[at], nil end
  end
  if next(unknown) ~= nil then fail("unknown flag given") end
  return flags
end

local function register_function(...)
  if not callbacks then fail("redis.register_function can only be called on FUNCTION LOAD command") end
  local count, name, callback, description, flags = select("#", ...), ...
  if count == 1 then
    name, callback, description, flags = named_arguments(name)
  elseif count ~= 2 then
    fail("wrong number of arguments to redis.register_function")
  end
  if type(name) == "number" then name = tostring(name) end
  if type(name) ~= "string" then fail("first argument to redis.register_function must be a string") end
  if type(callback) ~= "function" then fail("second argument to redis.register_function must be a function") end
  flags = known_flags(flags or {})
  if not find(name, "^[A-Za-z0-9_]+$") then
    fail("Library names can only contain letters, numbers, or underscores(_) and must be at least one character long")
  end
  if callbacks[name] then fail("Function already exists in the library") end
  callbacks[name] = callback
  declarations[#declarations + 1] = {name = name, description = description, flags = flags}
end

local loading_redis = {register_function = register_function}
for name in gmatch([[log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM
    SERVER_NAME VALKEY_VERSION VALKEY_VERSION_NUM]], "%S+") do
  loading_redis[name] = redis[name]
end
local loading_globals = setmetatable({redis = protect(setmetatable(loading_redis, strict))}, strict)
loading_globals.server = loading_globals.redis

local function load_library(chunk)
  view.__index, callbacks, declarations = loading_globals, {}, {}
  local ok, problem = xpcall(chunk, on_error)
  if not ok then return false, problem end
  return true, {callbacks = callbacks, declarations = declarations}
end

-- Takes a script and no name, or a library's callbacks and the name of one.
local function run(script, name, mentions_unpack, ...)
  view.__index, callbacks, declarations = globals, nil, nil
  redis.call, redis.pcall = mentions_unpack and wide_call or redis_call, mentions_unpack and wide_pcall or redis_pcall
  if name then
    local callback, keys, arguments = script[name], split_inputs(...)
    globals.KEYS, globals.ARGV = nil, nil
    return xpcall(function() return callback(keys, arguments) end, on_error)
  end
  globals.KEYS, globals.ARGV = split_inputs(...)
  local ok, result = xpcall(script, on_error)
  globals.KEYS, globals.ARGV = false, false
  return ok, result
end

return environment, run, load_library
"##;
