//! Running real clients: redis-cli, redis-benchmark, and the scripts in `compat-tests/clients/`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// How long a client may run, in seconds.
const CLIENT_SECONDS: &str = "90";

/// The output and exit status of a client.
#[derive(Debug)]
pub struct ClientOutput {
    /// Standard output.
    pub output: String,
    /// Standard error.
    pub errors: String,
    /// Whether the exit status was 0.
    pub well: bool,
}

impl ClientOutput {
    /// Returns the standard output. Panics if the client failed.
    pub fn expect_well(self, what: &str) -> String {
        assert!(self.well, "{what} failed:\n{}\n{}", self.output, self.errors);
        self.output
    }
}

/// The `compat-tests` directory.
pub fn folder() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("compat-tests")
}

/// Runs an installed program and waits for it to exit.
pub fn run(program: &str, arguments: &[&str]) -> ClientOutput {
    let mut command = Command::new("timeout");
    command.arg(CLIENT_SECONDS).arg(program).args(arguments).stdin(Stdio::null());
    let output = command.output().unwrap_or_else(|error| panic!("{program} cannot be started: {error}"));
    assert_ne!(output.status.code(), Some(127), "{program} is not installed; run compat-tests/install");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ClientOutput { output: text(&output.stdout), errors: text(&output.stderr), well: output.status.success() }
}

/// Runs redis-cli against a node.
pub fn redis_cli(address: SocketAddr, arguments: &[&str]) -> ClientOutput {
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    run("redis-cli", &[&["-h", &host, "-p", &port], arguments].concat())
}

/// Runs redis-benchmark against a node, quietly.
pub fn redis_benchmark(address: SocketAddr, arguments: &[&str]) -> ClientOutput {
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    run("redis-benchmark", &[&["-h", &host, "-p", &port, "-q"], arguments].concat())
}

/// Runs a Python script in the tests' virtual environment. Panics if it fails, and reports a skip without that environment.
pub fn python(script: &str, arguments: &[&str]) {
    let interpreter = folder().join(".venv/bin/python");
    if !interpreter.exists() {
        return super::skipped("the clients for Python", "run compat-tests/install --default").unwrap_or(());
    }
    script_of(&interpreter.to_string_lossy(), script, arguments);
}

/// Runs a Node.js script. Panics if it fails.
pub fn node(script: &str, arguments: &[&str]) {
    let modules = folder().join("clients/node_modules");
    assert!(modules.exists(), "{} is missing; run compat-tests/install", modules.display());
    script_of("node", script, arguments);
}

/// Runs a Node.js script with another release of its client library. Panics if it fails.
pub fn node_with(library: &str, script: &str, arguments: &[&str]) {
    script_of("env", "", &[&[&format!("LIBRARY={library}")[..], "node", &path_of(script)], arguments].concat());
}

/// Runs a Python script with an older redis-py. Panics if it fails.
pub fn older_python(script: &str, arguments: &[&str]) {
    let (here, interpreter) = (folder().join(".venv"), folder().join(".venv/bin/python"));
    let library = format!("PYTHONPATH={}", here.join("redis-7").display());
    let interpreter = interpreter.to_string_lossy();
    script_of("env", "", &[&[&library[..], &interpreter, &path_of(script)], arguments].concat());
}

/// Runs a Ruby script. Panics if it fails.
pub fn ruby(script: &str, arguments: &[&str]) {
    script_of("ruby", script, arguments);
}

/// Runs a PHP script. Panics if it fails.
pub fn php(script: &str, arguments: &[&str]) {
    script_of("php", script, arguments);
}

/// The path of the program that tests the Rust client libraries. It is a separate package.
pub fn rust_clients() -> PathBuf {
    let program = folder().join("clients/rust/target/debug/examples/dynamis-compat-clients");
    assert!(program.exists(), "{} is missing; run compat-tests/install", program.display());
    program
}

/// Runs the program that tests the Rust client libraries. Panics if it fails.
pub fn rust(arguments: &[&str]) {
    run(&rust_clients().to_string_lossy(), arguments).expect_well(&arguments.join(" "));
}

fn path_of(script: &str) -> String {
    folder().join("clients").join(script).to_string_lossy().into_owned()
}

fn script_of(interpreter: &str, script: &str, arguments: &[&str]) {
    let path = path_of(script);
    let script: &[&str] = if script.is_empty() { &[] } else { &[&path] };
    run(interpreter, &[script, arguments].concat()).expect_well(&[script, arguments].concat().join(" "));
}
