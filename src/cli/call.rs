//! `call`: sends one command to one node. It never retries, because the command may not be idempotent.

use super::arguments::{self, endpoints};
use super::connection::Connection;
use super::progress::{Summary, notice};
use crate::resp::reply::Reply;
use clap::{Arg, ArgMatches, Command};
use serde_json::{Value, json};

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let node = endpoints(options, "to")?.pop().expect("it has a default");
    let command: Vec<&String> = options.get_many("command").expect("clap requires it").collect();
    if let Some(name) = late_option(&command) {
        notice(&format!(
            "warning: --{name} follows the command, so it is sent to {node} as an argument; put options before the \
             command, or put -- before the command if you mean this"
        ));
    }
    let mut connection =
        Connection::open(&node).map_err(|error| format!("the command was not sent to {node}: {error}"))?;
    match connection.call(&command) {
        Err(error) => Err(format!("no reply from {node}: {error}; check whether the command took effect")),
        Ok(Reply::Error(line)) => Err(line),
        Ok(reply) => {
            let reply = to_json(&reply);
            Ok(Summary { text: to_lines(&reply), fields: json!({"reply": reply}), status: 0 })
        }
    }
}

/// Finds the option in a command such as `DEL key --to URL`, which deletes three keys on the default node.
fn late_option<'a>(command: &[&'a String]) -> Option<&'a str> {
    // clap does not report whether it has seen the separator.
    if std::env::args_os().nth_back(command.len()).is_some_and(|before| before == "--") {
        return None;
    }
    let program = arguments::command();
    let options = program.find_subcommand("call").into_iter().chain([&program]).flat_map(Command::get_arguments);
    let known: Vec<&str> = options.filter_map(Arg::get_long).chain(["help"]).collect();
    let mut names = command.iter().filter_map(|&word| word.strip_prefix("--")?.split('=').next());
    names.find(|name| known.contains(name))
}

fn to_json(reply: &Reply) -> Value {
    match reply {
        Reply::Ok => json!("OK"),
        Reply::Null | Reply::NullArray => Value::Null,
        Reply::Integer(number) => json!(number),
        Reply::Array(items) => items.iter().map(to_json).collect(),
        Reply::Error(line) => json!({"error": line}),
        text => text.to_text().into(),
    }
}

/// One line for each value, as `redis-cli --raw` prints them.
fn to_lines(reply: &Value) -> String {
    match reply {
        Value::Null => String::new(),
        Value::String(text) => text.replace("\r\n", "\n"),
        Value::Array(items) => items.iter().map(to_lines).collect::<Vec<_>>().join("\n"),
        other => other.to_string(),
    }
}
