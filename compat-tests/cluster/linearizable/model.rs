//! The sequential model: a real Redis or Valkey.
//!
//! Neither has JSON or Bloom filters. Their model is a single Dynamis node that runs one command at a time, which checks
//! the order of these commands but not whether their replies match Redis's.
//!
//! Database 2 keeps a copy of every value that the search has reached, under a name that is derived from its contents.
//! The search can therefore return to any state, and it recognizes two orders of commands that lead to the same state.
//!
//! The search runs long after the clients, so the model postpones each near deadline by [`POSTPONED_S`]. A
//! [`Form::Expiry`] in the history then deletes whatever still has such a deadline.

use super::history::{Form, Operation, Request};
use super::workload::{EXPIRY_STEP_S, now_s};
use crate::harness::reference::{Reference, ReferenceServer};
use crate::harness::resp::{Connection, Value, request};

/// This outlasts any search, but rounds to zero steps, as a near deadline does.
const POSTPONED_S: i64 = EXPIRY_STEP_S * 2 / 5;

/// The functions that save and load a state.
const LIBRARY: &str = r"#!lua name=model
local function in_steps(ttl, step) return ttl < 0 and ttl or math.floor(ttl / step + 0.5) end

local function contents(key, kind, step)
    if kind == 'string' then
        -- The header of a HyperLogLog contains a cache that reads update.
        local value = redis.call('GET', key)
        return value:sub(1, 4) == 'HYLL' and {'HYLL', value:sub(17)} or value
    elseif kind == 'hash' then
        local fields = redis.call('HKEYS', key)
        table.sort(fields)
        -- Redis 7.0 returns an error here, which has no items.
        local expiries = redis.pcall('HTTL', key, 'FIELDS', #fields, unpack(fields))
        for at, ttl in ipairs(expiries) do expiries[at] = in_steps(ttl, step) end
        return {fields, redis.call('HMGET', key, unpack(fields)), unpack(expiries)}
    elseif kind == 'set' then return redis.call('SORT', key, 'ALPHA')
    elseif kind == 'zset' then return redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
    elseif kind == 'list' and redis.call('LLEN', key) < 1000 then return redis.call('LRANGE', key, 0, -1)
    elseif kind == 'stream' then return redis.call('XRANGE', key, '-', '+') end
    return redis.call('DUMP', key)
end

local function stream_metadata(key)
    local parts = {redis.call('XINFO', 'STREAM', key), redis.call('XINFO', 'GROUPS', key)}
    -- Only a dump reveals the idempotency IDs. With groups, it would also contain times.
    if #parts[2] == 0 then table.insert(parts, redis.call('DUMP', key)) end
    for _, entry in ipairs(redis.pcall('XPENDING', key, 'group', '-', '+', 1000)) do
        table.insert(parts, {entry[1], entry[2]})
    end
    for _, consumer in ipairs(redis.pcall('XINFO', 'CONSUMERS', key, 'group')) do table.insert(parts, consumer[2]) end
    return parts
end

redis.register_function('save', function(keys, arguments)
    local names = {}
    for database = 0, 1 do
        redis.call('SELECT', database)
        for _, key in ipairs(keys) do
            local kind, name = redis.call('TYPE', key).ok, ''
            if kind ~= 'none' then
                local expiry = in_steps(redis.call('TTL', key), arguments[1])
                name = redis.sha1hex(cmsgpack.pack(kind, expiry, contents(key, kind, arguments[1])))
                if kind == 'stream' then name = name .. '/' .. redis.sha1hex(cmsgpack.pack(stream_metadata(key))) end
                redis.call('COPY', key, name, 'DB', 2)
            end
            table.insert(names, name)
        end
    end
    return names
end)

redis.register_function('expire', function(keys, arguments)
    for database = 0, 1 do
        redis.call('SELECT', database)
        for _, key in ipairs(keys) do
            if in_steps(redis.call('TTL', key), arguments[1]) == 0 then redis.call('DEL', key) end
            local ttl = redis.pcall('HTTL', key, 'FIELDS', 1, 'a')[1]
            if ttl and in_steps(ttl, arguments[1]) == 0 then redis.call('HDEL', key, 'a') end
        end
    end
end)

redis.register_function('load', function(keys, names)
    for database = 0, 1 do
        redis.call('SELECT', database)
        redis.call('DEL', unpack(keys))
        redis.call('SELECT', 2)
        for at, key in ipairs(keys) do redis.call('COPY', names[database * #keys + at], key, 'DB', database) end
    end
end)";

/// The names of the values of a pair of keys, in database 0 and then in database 1. An absent key has an empty name.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct State([String; 4]);

impl State {
    /// Identifies a key's value without the metadata of a stream, because `WATCH` ignores changes to that.
    pub fn watched_part(&self, key: usize) -> &str {
        self.0[key].split_once('/').map_or(&self.0[key], |(value, _)| value)
    }
}

/// Applies operations to states.
pub struct Model {
    redis: Connection,
    /// The keys of the last step and their state in Redis, if it is known. Most steps continue from there.
    loaded: Option<([String; 2], State)>,
    _server: ReferenceServer,
}

impl Model {
    /// Returns `None` if the server is not installed.
    pub fn start(reference: Reference) -> Option<Model> {
        let server = reference.start()?;
        let mut redis = server.connect();
        assert_eq!(redis.ask(&["FUNCTION", "LOAD", LIBRARY]).text(), "model");
        Some(Model { redis, loaded: None, _server: server })
    }

    /// Forgets all states. They take memory, and their times to live run down.
    #[allow(dead_code, reason = "only the simulation uses a model for many seeds")]
    pub fn reset(&mut self) {
        self.redis.done("FLUSHALL");
        self.loaded = None;
    }

    /// Runs commands that create the key `filled`, and returns the serialized value.
    pub fn dump_after(&mut self, fill: &str) -> Vec<u8> {
        for line in fill.split("; ") {
            self.redis.done(line);
        }
        let Value::Bulk(dump) = self.redis.done("DUMP filled") else { panic!("{fill} creates nothing") };
        self.redis.done("DEL filled");
        dump
    }

    /// Applies an operation to a state. Returns the next state, or Redis's replies if they differ from those recorded.
    pub fn step(&mut self, state: &State, keys: &[String; 2], operation: &Operation) -> Result<State, Vec<Value>> {
        let wanted = Some((keys.clone(), state.clone()));
        if self.loaded != wanted {
            self.call("load", keys, &state.0);
        }
        self.loaded = wanted.filter(|_| operation.action.form == Form::Read);
        let commands = &operation.action.commands;
        let replies = match (operation.action.form, &commands[0][0][..], operation.replies.as_deref()) {
            (Form::Expiry, ..) => {
                self.call("expire", keys, &[EXPIRY_STEP_S.to_string()]);
                Vec::new()
            }
            (Form::Write, ..) if sets_near_deadline(&commands[0]) => {
                let mut command = commands[0].clone();
                command[2] = ((now_s() + POSTPONED_S) * 1000).to_string().into_bytes();
                self.execute(&[command])
            }
            (Form::Write, b"SPOP", Some([reply])) if !reply.is_error() => vec![self.pop(&commands[0], reply)],
            // A pop that has blocked takes the key that is filled first, even if the same transaction fills both.
            (
                Form::Write,
                b"BLPOP" | b"BRPOP" | b"BLMPOP" | b"BZPOPMIN" | b"BZPOPMAX" | b"BZMPOP",
                Some([Value::Array(popped)]),
            ) => {
                let mut command = commands[0].clone();
                let named = command.iter_mut().filter(|argument| keys.iter().any(|key| key.as_bytes() == *argument));
                named.for_each(|key| *key = popped[0].text().into_bytes());
                self.execute(&[command])
            }
            _ => self.execute(commands),
        };
        let normalized = |replies: &[Value]| -> Vec<Value> {
            commands.iter().zip(replies).map(|(command, reply)| comparable(command, reply)).collect()
        };
        if operation.replies.as_ref().is_some_and(|recorded| normalized(recorded) != normalized(&replies)) {
            return Err(replies);
        }
        if operation.action.form == Form::Read {
            return Ok(state.clone());
        }
        let names = self.call("save", keys, &[EXPIRY_STEP_S.to_string()]);
        let next = State(std::array::from_fn(|at| names.items()[at].text()));
        self.loaded = Some((keys.clone(), next.clone()));
        Ok(next)
    }

    fn call(&mut self, function: &str, keys: &[String; 2], arguments: &[String]) -> Value {
        let mut call = vec!["FCALL", function, "2"];
        call.extend(keys.iter().chain(arguments).map(String::as_str));
        let reply = self.redis.ask(&call);
        assert!(!reply.is_error(), "{function}: {reply}");
        reply
    }

    /// Runs commands inside `MULTI`, where a blocking command times out at once.
    fn execute(&mut self, commands: &[Request]) -> Vec<Value> {
        let requests: Vec<Vec<u8>> = commands.iter().map(|command| request(command)).collect();
        let bytes = [request(&["MULTI"]), requests.concat(), request(&["EXEC"])].concat();
        self.redis.write(&bytes).expect("Redis accepts requests");
        for _ in 0..=commands.len() {
            let queued = self.redis.receive().expect("Redis replies");
            assert!(!queued.is_error(), "a template is not a valid command: {queued}");
        }
        self.redis.receive().expect("Redis replies").items().to_vec()
    }

    /// `SPOP` may choose any members, so this removes those that Dynamis chose. It returns `reply` if they all existed
    /// and their number was right.
    fn pop(&mut self, command: &Request, reply: &Value) -> Value {
        let key = &*String::from_utf8_lossy(&command[1]);
        let count = command.get(2).map(|count| String::from_utf8_lossy(count).parse().expect("a count"));
        let chosen = match reply {
            Value::Nil => &[],
            Value::Array(members) => &members[..],
            member => std::slice::from_ref(member),
        };
        let size = self.redis.ask(&["SCARD", key]);
        let is_possible = matches!(size, Value::Integer(size) if size.min(count.unwrap_or(1)) == chosen.len() as i64)
            && chosen.iter().all(|member| self.redis.ask(&["SREM", key, &member.text()]) == Value::Integer(1));
        if is_possible { reply.clone() } else { Value::Simple(format!("other members, from a set of size {size}")) }
    }
}

fn sets_near_deadline(command: &Request) -> bool {
    let is_near = |at_ms: i64| at_ms / 1000 < now_s() + POSTPONED_S;
    command[0].ends_with(b"PEXPIREAT") && String::from_utf8_lossy(&command[2]).parse().is_ok_and(is_near)
}

/// Removes what may differ between two correct replies: the order of unordered members, and the passing of time.
fn comparable(command: &Request, reply: &Value) -> Value {
    let sorted = |items: &[Value], width: usize| {
        let mut entries: Vec<&[Value]> = items.chunks(width).collect();
        entries.sort_by_cached_key(|entry| entry[0].text());
        Value::Array(entries.concat())
    };
    let in_steps = |times: &[Value], per_second: i64, from_s: i64| {
        let rounded = |time: &Value| match time.integer() {
            time @ 1.. => Value::Integer((time / per_second - from_s + EXPIRY_STEP_S / 2) / EXPIRY_STEP_S),
            code => Value::Integer(code),
        };
        Value::Array(times.iter().map(rounded).collect())
    };
    match (&command[0][..], reply) {
        (b"SMEMBERS" | b"SUNION" | b"SINTER" | b"SDIFF", Value::Array(members)) => sorted(members, 1),
        (b"INFO", Value::Bulk(_)) => Value::Nil,
        (b"HGETALL", Value::Array(fields)) => sorted(fields, 2),
        (b"TTL", Value::Integer(_)) => in_steps(std::slice::from_ref(reply), 1, 0),
        (b"HTTL", Value::Array(times)) => in_steps(times, 1, 0),
        (b"HPTTL", Value::Array(times)) => in_steps(times, 1000, 0),
        (b"HEXPIRETIME", Value::Array(times)) => in_steps(times, 1, now_s()),
        (b"HPEXPIRETIME", Value::Array(times)) => in_steps(times, 1000, now_s()),
        // A command that runs after its deadline deletes the field at once.
        (b"HPEXPIREAT", Value::Array(codes)) if sets_near_deadline(command) && codes[..] == [Value::Integer(2)] => {
            Value::Array(vec![Value::Integer(1)])
        }
        // With CLAIM, each entry also has an idle time, which determines its position.
        (b"XREADGROUP", Value::Array(streams)) if command[4] == b"CLAIM" => {
            let entries = streams.iter().flat_map(|stream| stream.items()[1].items());
            sorted(&entries.flat_map(|entry| entry.items()[..2].to_vec()).collect::<Vec<_>>(), 2)
        }
        _ => reply.clone(),
    }
}
