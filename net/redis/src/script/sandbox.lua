-- Builds the global variables of scripts. Runs once in each Lua state, with Lua's own libraries as its globals.
-- The argument contains the libraries that are written in Rust.
--
-- A function of Lua's own libraries is listed here only if its time is linear in the memory that it reads or allocates.

local natives = ...
local internal = natives.internal
local caught, charge = internal.caught, internal.charge
local error, pcall, rawget, select, type = error, pcall, rawget, select, type

local function add(library, from, names)
  for name in names:gmatch("%S+") do
    library[name] = from[name]
  end
  return library
end

local function read_only(contents)
  local proxy = setmetatable({}, { __index = contents, __newindex = internal.refuse_write, __metatable = false })
  internal.protect(proxy)
  return proxy
end

local globals = add(natives.base, _G, [[
  _VERSION assert error getmetatable ipairs next pairs rawequal rawget select setmetatable tonumber tostring type
]])
add(natives.string, string, "byte char format len lower reverse sub upper")
add(natives.table, table, "concat getn maxn")
add(natives.math, math, [[
  abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min mod modf pi pow rad sin
  sinh sqrt tan tanh
]])

-- Every function that catches errors passes its results through here. `caught` raises the error again if the script
-- was aborted.
local function checked(is_ok, ...)
  if is_ok then
    return true, ...
  end
  return false, caught((...))
end

-- As in Redis, pcall returns the text of an error reply.
local function with_error_text(is_ok, ...)
  if not is_ok and type((...)) == "table" and type(rawget((...), "err")) == "string" then
    return false, rawget((...), "err")
  end
  return is_ok, ...
end

function globals.pcall(...)
  return with_error_text(checked(pcall(...)))
end

-- The handler runs after the stack is unwound. Lua's own xpcall can call it while instructions are not counted.
local function handled(handler, is_ok, ...)
  if is_ok then
    return true, ...
  end
  return false, (select(2, checked(pcall(handler, ...))))
end

function globals.xpcall(body, handler)
  return handled(handler, checked(pcall(body)))
end

local function index(container, key)
  return container[key]
end

-- string.gsub calls this to evaluate a function or a table.
internal.set_replacer(function(replacement, ...)
  if type(replacement) == "table" then
    return checked(pcall(index, replacement, ...))
  end
  return checked(pcall(replacement, ...))
end)

function natives.string.gmatch(text, pattern)
  local start = 0
  local function advance(next_start, ...)
    start = next_start
    return ...
  end
  return function()
    return advance(internal.gmatch(text, pattern, start))
  end
end

local create, resume = coroutine.create, coroutine.resume
local coroutines = add({}, coroutine, "running status yield")
natives.coroutine = coroutines

-- The hook does not see the last instructions of a coroutine, so they are charged in advance.
function coroutines.create(body)
  charge(internal.HOOK_INTERVAL_STEPS)
  return create(body)
end

function coroutines.resume(...)
  return checked(resume(...))
end

local function raised(is_ok, ...)
  if not is_ok then
    error((...), 0)
  end
  return ...
end

function coroutines.wrap(body)
  local thread = coroutines.create(body)
  return function(...)
    return raised(checked(resume(thread, ...)))
  end
end

-- These three call a Lua function for each element or comparison, so that the hook counts their work.
local sort, foreach, foreachi = table.sort, table.foreach, table.foreachi

local function less(a, b)
  return a < b
end

local function counted(callback)
  return function(a, b)
    return (callback(a, b))
  end
end

function natives.table.sort(list, is_less)
  sort(list, is_less == nil and less or counted(is_less))
end

function natives.table.foreach(container, visit)
  return foreach(container, counted(visit))
end

function natives.table.foreachi(list, visit)
  return foreachi(list, counted(visit))
end

for name in ("bit cjson cmsgpack coroutine math redis string struct table"):gmatch("%S+") do
  globals[name] = read_only(natives[name])
end
globals.server = globals.redis
globals._G = read_only(globals)
setmetatable(globals, { __index = internal.refuse_global })

local of_strings = getmetatable("")
of_strings.__index = natives.string
of_strings.__metatable = read_only({ __index = globals.string })

return globals._G, globals
