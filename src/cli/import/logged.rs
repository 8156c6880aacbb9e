//! Describes a logged command, and says what its reply means for a replay. It does no I/O.

use crate::cli::connection::Shapes;
use crate::command::acl::unsupported::{ARRAYS, SEARCH, feature};
use crate::command::arguments::is;
use crate::command::rdb::file_reader::{Unsupported, read_payload};
use crate::command::rdb::module;
use crate::command::table::{Found, Group, find};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The RDB type of Redis's arrays.
const ARRAY_TYPE: u8 = 28;

/// Every error about a limit on size or depth contains one of these phrases.
const LIMIT_PHRASES: [&str; 4] = ["cannot exceed", "would exceed", "cannot grow", "cannot be nested"];

/// What a replay remembers of a command until its reply arrives.
#[derive(Default)]
pub struct Logged {
    pub offset: u64,
    pub name: Bytes,
    /// `None` if Dynamis lacks the command.
    pub group: Option<Group>,
    pub keys: Vec<Bytes>,
    pub written_keys: Vec<Bytes>,
}

/// What a reply means.
pub enum Verdict<'a> {
    Applied,
    /// A Bloom filter that cannot grow has refused an item. This is the only failure that Redis logs too.
    FilterFull,
    /// The result exceeds a limit that Redis does not have.
    Oversized(&'a str),
    /// The command does not fit the data, although it did in Redis.
    Rejected(&'a str),
    /// The node lacks a resource, such as disk space.
    Failed(&'a str),
}

fn first_error(reply: &Reply) -> Option<&str> {
    if let Reply::Error(line) = reply { Some(line) } else { reply.items().iter().find_map(first_error) }
}

impl Logged {
    /// Describes a command without its keys.
    pub fn named(name: &[u8], offset: u64) -> Logged {
        Logged { offset, name: Bytes::copy_from_slice(&name[..name.len().min(32)]), ..Logged::default() }
    }

    pub fn of(command: &[Bytes], offset: u64) -> Logged {
        let mut logged = Logged::named(&command[0], offset);
        let Found::Command(entry) = find(command) else { return logged };
        logged.group = Some(entry.command.group);
        for keys in entry.command.key_specifications().filter(|_| entry.command.takes(command.len())) {
            let names = || keys.places(command).map(|place| command[place].clone());
            logged.keys.extend(names());
            logged.written_keys.extend(names().filter(|_| !keys.access.contains(&"RO")));
        }
        logged
    }

    pub fn is_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| is(&self.name, name))
    }

    pub fn verdict<'a>(&self, reply: &'a Reply) -> Verdict<'a> {
        match first_error(reply) {
            // Redis logs these two only if they have written something.
            None if *reply == Reply::Null && self.is_any(&["JSON.SET", "JSON.MERGE"]) => {
                Verdict::Rejected("it has no effect, although it had one in Redis")
            }
            None => Verdict::Applied,
            Some("ERR non scaling filter is full") if self.group == Some(Group::Bloom) => Verdict::FilterFull,
            Some(line) if !matches!(line.split(' ').next(), Some("ERR" | "WRONGTYPE" | "BUSYKEY")) => {
                Verdict::Failed(line)
            }
            // A script may also have written keys that it does not name.
            Some(line) if self.written_keys.is_empty() || self.group == Some(Group::Scripting) => {
                Verdict::Rejected(line)
            }
            Some(line) if LIMIT_PHRASES.iter().any(|phrase| line.contains(phrase)) => Verdict::Oversized(line),
            Some(line) => Verdict::Rejected(line),
        }
    }

    /// Whether the command seems to belong to a module that Dynamis lacks.
    pub fn is_of_module(&self) -> bool {
        self.group.is_none() && self.name.contains(&b'.')
    }

    /// Whether the command only changes a search index, which is not a key.
    pub fn is_of_index(&self) -> bool {
        self.group.is_none() && feature(&self.name) == Some(SEARCH) && !self.is_any(&["FT.SUGADD", "FT.SUGDEL"])
    }

    /// Whether the command removes a part of an unsupported value. Redis deletes the key with the last part.
    pub fn may_empty_unsupported(&self) -> bool {
        self.is_any(&["VREM", "ARDEL", "ARDELRANGE", "FT.SUGDEL"])
    }

    /// Why Dynamis cannot store the key in the command's first argument, if the command alone shows that.
    pub fn unsupported(&self, command: &[Bytes]) -> Option<Unsupported> {
        match command {
            _ if self.group.is_none() => {
                feature(&self.name).map(|name| if name == ARRAYS { Unsupported::Array } else { Unsupported::Module })
            }
            [name, key, _, payload, ..]
                if is(name, "RESTORE") && matches!(payload[..], [module::TYPE | ARRAY_TYPE, ..]) =>
            {
                read_payload(key.clone(), payload, None).ok()?.1
            }
            _ => None,
        }
    }
}

/// Whether a command may create a filter that cannot grow, with the capacity that its server was configured with.
pub fn relies_on_default_capacity(command: &[Bytes]) -> bool {
    let options = || command.windows(2).skip(2).take_while(|pair| !is(&pair[0], "ITEMS"));
    is(&command[0], "BF.INSERT")
        && options().any(|pair| is(&pair[0], "NONSCALING") || (is(&pair[0], "EXPANSION") && pair[1] == "0"))
        && !options().any(|pair| is(&pair[0], "CAPACITY"))
}
