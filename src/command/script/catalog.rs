//! The function libraries of the cluster, and how they are stored in the
//! [shared registers](crate::membership::registers).
//!
//! Each library has a register of its own, so libraries that are loaded through different nodes at the same time all
//! survive. If two of them then declare the same function, every node calls that of the first library by name.
//!
//! # Encoding
//! The register `function:NAME` holds the Base64 form of the postcard encoding of the source and the declarations.

use crate::domain::causality::NodeTag;
use crate::dynamo::gossip::registers::Registers;
use crate::lua::library::{Declaration, Library, script_of};
use crate::lua::script::Script;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The maximum size of all libraries, with their declarations. It leaves room in the registers for the users.
pub const BYTES_MAX: usize = 1 << 20;

const PREFIX: &str = "function:";

/// A function that can be called.
#[derive(Clone)]
pub struct Function {
    /// The source of its library.
    pub script: Arc<Script>,
    /// Its name and flags.
    pub declaration: Arc<Declaration>,
}

/// The libraries in one version of the registers.
#[derive(Default)]
pub struct Catalog {
    pub libraries: BTreeMap<String, Library>,
    /// The functions, by lowercase name.
    functions: HashMap<Vec<u8>, Function>,
}

/// How to handle a new library whose name is already in use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// The new library is refused.
    Append,
    /// The new library is refused unless it is identical. Cluster clients send each change to every node.
    AppendOrRepeat,
    /// The new library replaces the existing one.
    Replace,
    /// All existing libraries are deleted first.
    Flush,
}

/// Why libraries cannot be added.
pub enum Conflict {
    /// A library of this name exists.
    Library(String),
    /// Another library has a function of this name.
    Function(String),
    /// The libraries would exceed [`BYTES_MAX`].
    TooLarge,
}

/// The time and the node of a change.
pub type Author = (u64, NodeTag);

impl Catalog {
    /// Decodes the libraries.
    pub fn of(registers: &Registers) -> Catalog {
        let mut catalog = Catalog::default();
        for library in registers.with_prefix(PREFIX).filter_map(|(name, text)| decode(name, text)) {
            let script = Arc::new(library.script.clone());
            for declaration in &library.functions {
                let function = Function { script: script.clone(), declaration: Arc::new(declaration.clone()) };
                catalog.functions.entry(declaration.name.to_ascii_lowercase().into_bytes()).or_insert(function);
            }
            catalog.libraries.insert(library.name.clone(), library);
        }
        catalog
    }

    /// Looks up a function by name, ignoring case.
    pub fn function(&self, name: &[u8]) -> Option<&Function> {
        self.functions.get(&name.to_ascii_lowercase())
    }

    pub fn function_count(&self) -> usize {
        self.functions.len()
    }

    pub fn source_bytes(&self) -> usize {
        self.libraries.values().map(|library| library.script.body.len()).sum()
    }
}

/// Stores all of the libraries, or none.
pub fn add(registers: &mut Registers, new: &[Library], policy: Policy, author: Author) -> Result<(), Conflict> {
    let mut changed = registers.clone();
    if policy == Policy::Flush {
        flush(&mut changed, author);
    }
    let mut libraries = Catalog::of(&changed).libraries;
    for library in new {
        let is_allowed = libraries.insert(library.name.clone(), library.clone()).is_none_or(|old| {
            policy == Policy::Replace || (policy == Policy::AppendOrRepeat && old.script == library.script)
        });
        if !is_allowed {
            return Err(Conflict::Library(library.name.clone()));
        }
        changed.set(&format!("{PREFIX}{}", library.name), Some(encode(library)), author.0, author.1);
    }
    let new_names: HashSet<&String> = new.iter().map(|library| &library.name).collect();
    let (added, kept): (Vec<_>, Vec<_>) = libraries.values().partition(|library| new_names.contains(&library.name));
    let kept = kept.iter().flat_map(|library| &library.functions);
    let mut taken: HashSet<String> = kept.map(|function| function.name.to_ascii_lowercase()).collect();
    for function in added.iter().flat_map(|library| &library.functions) {
        if !taken.insert(function.name.to_ascii_lowercase()) {
            return Err(Conflict::Function(function.name.clone()));
        }
    }
    if changed.with_prefix(PREFIX).map(|(_, text)| text.len() / 4 * 3).sum::<usize>() > BYTES_MAX {
        return Err(Conflict::TooLarge);
    }
    *registers = changed;
    Ok(())
}

/// Deletes a library. Returns whether it existed.
pub fn delete(registers: &mut Registers, name: &str, (now_ms, by): Author) -> bool {
    let register = format!("{PREFIX}{name}");
    let exists = registers.get(&register).is_some();
    if exists {
        registers.set(&register, None, now_ms, by);
    }
    exists
}

/// Whether a library of this name has ever been loaded.
pub fn has_existed(registers: &Registers, name: &str) -> bool {
    registers.is_known(&format!("{PREFIX}{name}"))
}

/// Deletes all libraries.
pub fn flush(registers: &mut Registers, author: Author) {
    let names: Vec<String> = registers.with_prefix(PREFIX).map(|(name, _)| name.to_owned()).collect();
    for name in names {
        delete(registers, &name, author);
    }
}

fn encode(library: &Library) -> String {
    // Writing to a vector fails only for types of unknown length.
    STANDARD.encode(postcard::to_allocvec(&(&library.script.body[..], &library.functions)).unwrap_or_default())
}

fn decode(name: &str, text: &str) -> Option<Library> {
    let bytes = STANDARD.decode(text).ok()?;
    let (source, functions): (&[u8], _) = postcard::from_bytes(&bytes).ok()?;
    Some(Library { name: name.to_owned(), script: script_of(Bytes::copy_from_slice(source)), functions })
}
